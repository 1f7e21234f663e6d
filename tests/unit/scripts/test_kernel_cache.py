"""A kernel level is compiled once, and again whenever one of its inputs has changed."""

import os
import runpy
import shutil

import pytest

from tests.paths import ROOT
from tests.support.mock_commands import executable

pytestmark = pytest.mark.ci

# Only the last step of a build has -lm. Its output is the number of that build.
COMPILER = """#!/bin/bash
[[ $* = *-dM* ]] && echo "#define __VERSION__ $VERSION" && exit
[[ $* = *-lm ]] || exit 0
echo >>builds
[ -z "$EDITED" ] || echo >>"$EDITED"
while [ "$1" != -o ]; do shift; done; wc -l <builds >"$2"
"""


@pytest.fixture
def provide(tmp_path, monkeypatch):
    """Return a function that provides a library, and returns the number of its build."""
    (tmp_path / "kernels/cpu").mkdir(parents=True)
    shutil.copy(ROOT / "kernels/build.py", tmp_path / "kernels")
    for name in ("codes.h", "cpu/gemm_impl.h", "cpu/shared.c"):
        (tmp_path / "kernels" / name).write_text("int a;")
    executable(tmp_path / "cc", COMPILER)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CC", "./cc")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def run(level="generic", *flags):
        build = runpy.run_path("kernels/build.py")
        build["FLAGS"] += flags
        assert build["build_level"](level, tmp_path / "library.so") == ""
        return int((tmp_path / "library.so").read_text())

    return run


@pytest.mark.parametrize("name", ["codes.h", "cpu/gemm_impl.h", "cpu/shared.c", "build.py"])
def test_a_changed_source_is_compiled_even_with_the_same_size_and_time(provide, tmp_path, name):
    path = tmp_path / "kernels" / name
    original, status = path.read_text(), path.stat()
    assert [provide(), provide()] == [1, 1]
    path.write_text(original.replace("int a", "int b").replace("Compile", "compile"))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert provide() == 2
    path.write_text(original)
    assert provide() == 1


def test_other_flags_and_compilers_get_their_own_library(provide, tmp_path, monkeypatch):
    assert [provide(), provide("generic", "-O1")] == [1, 2]
    monkeypatch.setenv("VERSION", "13")
    assert provide() == 3
    monkeypatch.setenv("CC", "./cc -g")
    assert provide() == 4
    executable(tmp_path / "cc", COMPILER + "# another wrapper\n")
    assert [provide(), provide()] == [5, 5]


def test_a_source_that_is_edited_during_a_build_is_not_cached(provide, tmp_path, monkeypatch):
    monkeypatch.setenv("EDITED", "kernels/codes.h")
    provide()
    (tmp_path / "kernels/codes.h").write_text("int a;")
    assert provide() == 2


def test_a_damaged_or_unusable_cache_is_ignored(provide, tmp_path):
    provide()
    (entry,) = tmp_path.glob("cache/**/*.so")
    entry.write_text("9")
    assert [provide(), provide()] == [2, 2]
    shutil.rmtree(tmp_path / "cache")
    (tmp_path / "cache").write_text("not a folder")
    assert [provide(), provide()] == [3, 4]
