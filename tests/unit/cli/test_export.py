"""`mpidl export`: which files it writes, and what is in them."""

from __future__ import annotations

from pathlib import Path

import onnxruntime
import pytest

from tests.support.commands import Run, mpidl, trained
from tests.support.data.damage import edit_manifest
from tests.support.raising import REMEDY

pytestmark = pytest.mark.ci

__all__ = ["mpidl", "trained"]  # fixtures


@pytest.mark.ci("none/w.safetensors", "run")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["w.pt", "w", "none/w.safetensors", "run"])
def test_export_refuses_other_kinds_of_files(trained: Path, mpidl: Run, name: str) -> None:
    status, _, err = mpidl("export", trained / "run", trained / name)
    assert status == 1 and ("folder" if "/" in name else ".safetensors") in err.partition(REMEDY)[2]
    assert not (trained / "w.pt").exists()


def test_export_replaces_no_file_unasked(trained: Path, mpidl: Run) -> None:
    path = trained / "w.safetensors"
    path.write_text("an older file")
    status, _, err = mpidl("export", trained / "run", path)
    assert status == 1 and "--overwrite" in err and path.read_text() == "an older file"
    assert mpidl("export", trained / "run", path, "--overwrite")[0] == 0
    assert path.stat().st_mode == (trained / "a.npz").stat().st_mode


def test_the_dtype_of_inputs(trained: Path, mpidl: Run) -> None:
    """As stored, where the training data are at hand; else float32, or as it is chosen."""

    def dtype(*options: str) -> str:
        options = ("--overwrite", *options)
        assert mpidl("export", trained / "run", trained / "w.onnx", *options)[0] == 0
        (given,) = onnxruntime.InferenceSession(trained / "w.onnx").get_inputs()
        assert given.name == "x" and given.shape[0] == "batch"
        return str(given.type)

    assert dtype() == "tensor(float)"
    assert dtype("--input-dtype", "uint8") == "tensor(uint8)"
    edit_manifest(lambda tree: tree["fields"]["x"].update(dtype="float64"))(trained / "data")
    assert dtype() == "tensor(double)"
    (trained / "data").rename(trained / "elsewhere")
    assert dtype() == "tensor(float)"
    weights = trained / "w.safetensors"
    status, _, err = mpidl("export", trained / "run", weights, "--input-dtype", "uint8")
    assert status == 1 and "--input-dtype" in err and not weights.exists()
