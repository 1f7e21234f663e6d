"""The names of `import mpidl`: they are there, for editors too, and cost nothing until used."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import mpidl


@pytest.mark.parametrize("name", mpidl._PUBLIC)
def test_names_can_be_imported(name: str) -> None:
    assert getattr(mpidl, name) is not None
    assert name in dir(mpidl)


def test_type_checkers_know_the_same_names() -> None:
    tree = ast.parse(Path(mpidl.__file__).read_text())
    checked = next(node for node in tree.body if isinstance(node, ast.If))
    known = {
        alias.asname: f"{node.module}:{alias.name}"
        for node in checked.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    assert known == {name: f"{place or 'mpidl'}:{name}" for name, place in mpidl._PUBLIC.items()}


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Trainr'"):
        _ = mpidl.Trainr


@pytest.mark.ci
@pytest.mark.parametrize(
    ("program", "loaded"),
    [
        ("import mpidl", []),
        ("import mpidl, h5py", ["h5py", "numpy"]),
    ],
)
def test_importing_mpidl_does_not_import_mpi4py(program: str, loaded: list[str]) -> None:
    """ASE calls MPI if mpi4py is among the imported modules."""
    names = ["h5py", "mpi4py", "numpy"]
    program += f"; import sys; print([name for name in {names} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout.strip() == str(loaded), done.stderr


@pytest.mark.ci
def test_mpi4py_works_after_hdf5_with_one_mpi_library() -> None:
    program = """import mpidl.data.storage.hdf5
from mpi4py import MPI
libraries = {line.split()[-1] for line in open("/proc/self/maps") if "/libmpi.so" in line}
print(MPI.COMM_WORLD.size, len(libraries))"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout.split() == ["1", "1"], done.stderr
