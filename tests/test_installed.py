"""Finding modules: the kernels of an installed mpidl, and libraries with few path lookups."""

from __future__ import annotations

import shutil
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

from mpidl import installed
from mpidl.environment import RANK_VARIABLES
from mpidl.installed import ListingFinder, find_kernels
from tests.paths import ROOT


def test_a_clone_takes_installed_kernels_of_the_same_sources(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clone, packages = tmp_path / "clone", tmp_path / "site-packages"
    own, other = clone / "kernels", packages / "mpidl" / "_kernels"
    for folder in own, other:
        unbuilt = shutil.ignore_patterns("*.so", "__pycache__")
        shutil.copytree(ROOT / "kernels", folder, ignore=unbuilt)
    monkeypatch.setattr(installed, "__file__", str(clone / "mpidl" / "installed.py"))
    monkeypatch.setattr(sys, "path", ["", str(clone), str(packages)])
    assert find_kernels() is None
    (other / "libmpidl_cpu_v2.so").touch()
    found = find_kernels()
    assert found is not None and found.submodule_search_locations == [str(other)]
    with (own / "codes.h").open("a") as file:
        file.write("// another number\n")
    assert find_kernels() is None
    (own / "libmpidl_cpu_v2.so").touch()
    found = find_kernels()
    assert found is not None and found.submodule_search_locations == [str(own)]


def test_a_clone_hides_no_package_of_others() -> None:
    """Transformers imports a package `kernels`; a folder without __init__.py gives way to it."""
    found = PathFinder.find_spec("kernels", [str(ROOT)])
    assert found is None or found.loader is None


def test_the_listing_finder_agrees_with_python() -> None:
    finder, compared = ListingFinder(), 0
    for name in sorted(sys.modules):
        path = getattr(sys.modules.get(name.rpartition(".")[0]), "__path__", None)
        if (spec := finder.find_spec(name, path)) is not None:
            expected = PathFinder.find_spec(name, path)
            assert spec.origin == expected.origin, name
            assert spec.submodule_search_locations == expected.submodule_search_locations, name
            compared += 1
    assert compared > 100
    assert finder.find_spec("pytest") is None
    assert all(name.endswith(installed.RANK_SUFFIXES) for name in RANK_VARIABLES)
