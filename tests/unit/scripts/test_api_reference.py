"""The API reference has every public name, and the examples in docstrings run."""

from __future__ import annotations

import contextlib
import doctest
import inspect
import re
import subprocess
import sys
import tempfile

import pytest

from scripts import api_reference
from tests.interface import declared
from tests.paths import ROOT

pytestmark = pytest.mark.slow

MAX_USED = """
    fit load init load_config Run Trainer Predictor create_ops
    nn.Model nn.Layer nn.Dense nn.Conv2D nn.Sequential nn.CrossEntropy nn.from_torch
    optim.SGD optim.Adam optim.AdamW testing.check_gradients
    distributed.init distributed.all_reduce distributed.broadcast distributed.all_gather
    collectives.all_reduce fleet.init fleet.distributed_optimizer step.gather
    torch.use_all_ranks torch.DistributedOptimizer torch.State
""".split()  # noqa: SIM905


def public_objects(with_torch):
    for package, names in api_reference.public_names(with_torch).items():
        yield package, api_reference.load(package)
        for name in names:
            yield f"{package}.{name}", api_reference.load(package, name)


@pytest.mark.ci
@pytest.mark.static
def test_every_name_of_the_interface_is_on_a_page():
    text = "".join(page.read_text() for page in api_reference.FOLDER.glob("*.md"))
    names = [name.replace(":", ".") for name in declared.places("documented")]
    assert len(names) > 280
    assert [name for name in names if f"### `{name}`" not in text] == []
    assert "#### `Optimizer._update`" in text


def test_the_pages_are_up_to_date():
    stale = [page.name for page, text in api_reference.pages().items() if page.read_text() != text]
    assert stale == [], "run scripts/document.py"


@pytest.mark.static
def test_public_names_have_docstrings_and_the_most_used_have_examples():
    pytest.importorskip("torch")
    docstrings = {
        name: value.__doc__ or ""
        for name, value in public_objects(with_torch=True)
        if api_reference.is_definition(value) or inspect.ismodule(value)
    }
    # A dataclass without a docstring gets its signature as one
    assert [name for name, text in docstrings.items() if re.fullmatch(r"(\w+\(.*\))?", text)] == []
    assert len(MAX_USED) == 30
    assert [name for name in MAX_USED if ">>>" not in docstrings[f"mpidl.{name}"]] == []


@pytest.mark.parametrize("group", ["numpy", "torch"])
def test_examples_run(group):
    """Run them in a new process, because they initialize MPI and install signal handlers."""
    if group == "torch" and not api_reference.HAS_TORCH:
        pytest.skip("needs PyTorch")
    command = [sys.executable, "-m", "tests.unit.scripts.test_api_reference", group]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=110)
    assert result.returncode == 0, result.stdout + result.stderr


def run_examples(with_torch):
    """Run the examples that need PyTorch, or all others, each in an empty directory."""
    runner, seen = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS), set()
    for name, value in public_objects(with_torch):
        is_module = inspect.ismodule(value)
        if not (is_module or api_reference.is_definition(value)):
            continue
        scope = {"__name__": "example", name.rpartition(".")[2]: value}
        for test in doctest.DocTestFinder(recurse=not is_module).find(value, name, globs=scope):
            source = "".join(example.source for example in test.examples)
            if source and source not in seen and ("torch" in name + source) == with_torch:
                seen.add(source)
                with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
                    runner.run(test)
    return runner.summarize()


if __name__ == "__main__":
    outcome = run_examples(with_torch=sys.argv[1] == "torch")
    sys.exit(outcome.failed > 0 or outcome.attempted == 0)
