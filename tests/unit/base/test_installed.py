"""Finding modules: the kernels of an installed mpidl, and libraries with few path lookups."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

from mpidl.base import installed
from mpidl.base.environment import RANK_VARIABLES
from mpidl.base.installed import ListingFinder, find_kernels
from mpidl.base.messages import MessageText, Option
from mpidl.base.usercode.local import is_installed
from mpidl.cluster.doctor.examine import BINDINGS, check_bindings
from mpidl.errors import MpidlError
from tests.jobs.helpers import environment
from tests.jobs.manual.clone import copy_package
from tests.paths import ROOT


def test_a_clone_takes_installed_kernels_of_the_same_sources(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clone, packages = tmp_path / "clone", tmp_path / "site-packages"
    own, other = clone / "kernels", packages / "mpidl" / "_kernels"
    for folder in own, other:
        unbuilt = shutil.ignore_patterns("*.so", "__pycache__")
        shutil.copytree(ROOT / "kernels", folder, ignore=unbuilt)
    monkeypatch.setattr(installed, "__file__", str(clone / "mpidl" / "base" / "installed.py"))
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


@pytest.mark.ci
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


@pytest.mark.ci
@pytest.mark.static
def test_every_page_that_the_source_names_opens_from_another_folder(tmp_path, monkeypatch):
    sources = "".join(path.read_text() for path in (ROOT / "mpidl").rglob("*.py"))
    monkeypatch.chdir(tmp_path)
    for page in set(re.findall(r"docs/[\w-]+/[\w/-]+\.md", sources)):
        assert Path(MpidlError("wrong", remedy=page).remedy).is_file()
        assert Path(MessageText(page, Option("--x")).parts[0]).is_file()
    assert installed.locate_pages("docs/mine/notes.md") == "docs/mine/notes.md"


@pytest.mark.slow
def test_an_installed_package_has_its_manual(tmp_path):
    clone = tmp_path / "clone"
    copy_package(clone)
    site = tmp_path / "site"
    env = environment(CC="false", MPIDL_KERNELS="optional", PYTHONPATH=str(site))
    options = "--no-build-isolation", "--no-deps", "--no-compile", "--target", site
    subprocess.run([sys.executable, "-m", "pip", "install", *options, clone], env=env, check=True)
    command = [sys.executable, "-m", "mpidl", "train", "--help"]
    output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
    pages = [Path(page) for page in re.findall(r"[^ (]+\.md", output)]
    assert pages and all(page.is_file() and page.is_relative_to(site) for page in pages)


def test_doctor_reports_a_missing_binding(monkeypatch):
    assert set(BINDINGS) == {path.stem for path in ROOT.glob("kernels/python/*.c")}
    monkeypatch.setitem(sys.modules, "mpidl._kernels.bind", None)
    (finding,) = check_bindings()
    assert finding.state == "note" and "Python.h" in finding.advice


def test_the_entry_point_for_pytorch_is_not_user_code():
    assert is_installed(ROOT / "mpidl_autoload.py")
