"""Modules are found where earlier releases had them."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from mpidl.compat.modules import list_moved_modules
from mpidl.compat.rows import find
from tests.paths import ROOT


def test_each_has_a_present_module() -> None:
    moved = list_moved_modules()
    missing = [new for module in moved.values() for new in module.parts if find_spec(new) is None]
    assert missing == []
    here = [old for old in moved if old in sys.modules and find_spec(old) is None]
    assert here == []


def test_names_are_the_same_things_and_the_program_is_warned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delitem(sys.modules, "mpidl.train.engine", raising=False)
    with pytest.warns(DeprecationWarning, match="import mpidl.train.step.engine"):
        former = import_module("mpidl.train.engine")
    from mpidl.train.step.engine import TrainingStep

    assert former.TrainingStep is TrainingStep
    with pytest.raises(AttributeError):
        former.no_such_thing  # noqa: B018


@pytest.mark.ci
def test_packages_have_their_modules() -> None:
    code = """
from mpidl.train import checkpoint as ckpt
from mpidl.train.checkpoint.retention import list_checkpoints as one
from mpidl.checkpoint.retention import list_checkpoints as other
assert ckpt.best_interval and one is other
"""
    command = [sys.executable, "-W", "ignore", "-c", code]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.ci
def test_a_module_that_was_a_package_has_its_submodules_and_keeps_its_functions() -> None:
    code = """
import importlib, pathlib, sys
from mpidl.collectives import algorithms
from mpidl.collectives.algorithms import ring, tree
for name in pathlib.Path(sys.argv[1]).read_text().split():
    if pathlib.Path(name.rpartition(".")[0].replace(".", "/") + ".py").exists():
        importlib.import_module(name)
from mpidl.collectives.algorithms.ring import ring as former
assert algorithms.ring is algorithms.ring.ring is former is ring and algorithms.tree is tree
assert "mpidl.collectives.algorithms.tree" in sys.modules
"""
    released = Path(__file__).with_name("released-modules.txt")
    subprocess.run([sys.executable, "-W", "ignore", "-c", code, released], check=True, cwd=ROOT)


def test_others_are_missing_as_before() -> None:
    with pytest.raises(ModuleNotFoundError, match="no_such"):
        import_module("mpidl.train.no_such")


@pytest.mark.filterwarnings("ignore:.*outdated since mpidl:DeprecationWarning")
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("mpidl.data.manifest:Manifest", "mpidl.data.schema.manifest:Manifest"),
        ("mpidl.data.manifest:MAX_CLASSES", "mpidl.data.schema.field:MAX_CLASSES"),
        ("mpidl.data.importers:open_source", "mpidl.data.formats:open_source"),
        ("mpidl.nn.dense:Dense", "mpidl.nn:Dense"),
        ("mpidl.sync.replicas:Replicas", "mpidl.sync:ParameterAveraging"),
        ("mpidl.task.base:Source", "mpidl.task:TaskData"),
        ("mpidl.security.trusted:Trusted", "mpidl.security.signing.trusted:TrustedSigners"),
    ],
)
def test_moved_split_and_renamed_names_resolve(old: str, new: str) -> None:
    assert find(old) is find(new)


def test_package_that_was_a_module_provides_its_names() -> None:
    with pytest.warns(DeprecationWarning, match="mpidl.serving.load.measure.percentiles"):
        former = find("mpidl.serving.load:percentiles")
    assert former is find("mpidl.serving.load.measure:percentiles")
    assert not hasattr(import_module("mpidl.serving.load"), "no_such_name")
