"""`base.patches` holds all patches and private PyTorch names, and the manual lists the patches."""

import math
import re

import pytest

import mpidl_autoload
from mpidl.base.patches import replace
from mpidl.base.patches.lookup import MissingName, find_name, require_torch
from mpidl.errors import PlatformError
from tests.paths import ROOT
from tests.support.raising import raises

torch = pytest.importorskip("torch")


@pytest.mark.static
def test_the_manual_lists_exactly_the_patches():
    page = (ROOT / "docs/reference/process.md").read_text()
    before, table = page.split("| replaced |")
    cells = [row.split("|")[1] for row in table.split("\n\n")[0].splitlines()[2:]]
    patches = [each for each in vars(replace).values() if isinstance(each, replace.AttributePatch)]
    assert set(re.findall("`(.+?)`", "".join(cells))) == {patch.path for patch in patches}
    mpidl_autoload.register()
    assert all(f"`{name}`" in before for name in mpidl_autoload.originals)


def test_this_pytorch_has_the_private_names():
    from mpidl.base.patches import private

    missing = {name for name, value in vars(private).items() if isinstance(value, MissingName)}
    assert missing <= {"swap_storage"}  # gradients are copied without it


def test_a_missing_name_raises_an_error_with_its_purpose_and_the_version():
    missing = find_name("torch._C._no_such_name", "do its job")
    assert not missing
    patch = replace.AttributePatch("torch._C._no_such_name", "do its job")
    uses = missing, lambda: isinstance(1, missing), patch.replaced(None).__enter__
    for use in uses:
        with raises(PlatformError, match=f"_no_such_name.*its job.*{torch.__version__[:3]}"):
            use()


def test_versions_are_compared_as_numbers(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.10.0a0+git1")
    require_torch("2.9", "a feature")
    require_torch("2.10", "a feature")
    with raises(PlatformError, match=r"feature.*PyTorch 2\.11"):
        require_torch("2.11", "a feature")


def test_overlapping_uses_of_a_patch_may_end_in_any_order():
    patch, original = replace.AttributePatch("math.tau", "test"), math.tau
    first, second = patch.replaced(1), patch.replaced(2)
    first.__enter__()
    with second:
        first.__exit__(None, None, None)
        assert math.tau == 2
    assert math.tau == original and not patch.is_applied
