"""The recipes of the manual, run with the real libraries on files that these libraries write."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.comm.context import init
from mpidl.data.sources.questions import RECIPES_PAGE
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.formats.recipes import RECIPES, FormatRecipe
from tests.paths import ROOT
from tests.support.data.opened import read_all
from tests.support.raising import raises

PAGE = (ROOT / RECIPES_PAGE).read_text()
SECTIONS = {section.splitlines()[0]: section for section in PAGE.split("\n## ")}
VALUES = np.random.default_rng(0).integers(0, 100, (4, 6, 5))
LABELS = np.array([0, 0, 1, 1])
Written = tuple[Path, list[str], dict[str, Any]]  # the input, further --arg values, the fields


def class_files(folder: Path, suffix: str) -> list[Path]:
    for name in "ab":
        (folder / name).mkdir()
    return [folder / "ab"[label] / f"{n}{suffix}" for n, label in enumerate(LABELS)]


def write_grib(folder: Path) -> Written:
    import eccodes

    with open(path := folder / "a.grib", "wb") as file:
        for day in (2, 0, 3, 1):
            for level in (500, 850):
                message = eccodes.codes_grib_new_from_samples("regular_ll_pl_grib2")
                keys = {"Ni": 5, "Nj": 6, "level": level, "dataDate": 20240101 + day}
                eccodes.codes_set_key_vals(message, keys)
                eccodes.codes_set_values(message, VALUES[day].ravel() + float(level))
                eccodes.codes_write(message, file)
    fields = VALUES + 850
    return path, [], {"u_past": fields[:-1, None], "u": fields[1:]}


def write_nifti(folder: Path) -> Written:
    import nibabel

    volumes = np.stack([VALUES, 2 * VALUES], axis=-1).astype(np.int16)
    for path, volume in zip(class_files(folder, ".nii.gz"), volumes, strict=True):
        nibabel.save(nibabel.Nifti1Image(volume[::-1], np.diag([-1.0, 1, 1, 1])), path)
    return folder, [], {"x": volumes, "y": LABELS}


def write_dicom(folder: Path) -> Written:
    import pydicom

    for path, pixels in zip(class_files(folder, ".dcm"), VALUES, strict=True):
        scan = pydicom.Dataset()
        scan.SOPClassUID = pydicom.uid.CTImageStorage
        scan.set_pixel_data(pixels.astype(np.uint16), "MONOCHROME2", 12)
        scan.RescaleSlope, scan.RescaleIntercept = 2, -1024
        scan.save_as(path, enforce_file_format=True)
    return folder, [], {"x": 2 * VALUES - 1024, "y": LABELS}


def write_fits(folder: Path) -> Written:
    from astropy.io import fits

    for path, pixels in zip(class_files(folder, ".fits"), VALUES, strict=True):
        fits.writeto(path, (600 * pixels).astype(np.uint16))  # stored with BZERO
    return folder, [], {"x": 600 * VALUES, "y": LABELS}


def write_wav(folder: Path) -> Written:
    import soundfile

    sounds = VALUES.reshape(4, 30, 1)
    for path, sound in zip(class_files(folder, ".wav"), sounds, strict=True):
        soundfile.write(path, sound.astype(np.int16), 16000)
    padded = np.pad(sounds / 32768, ((0, 0), (0, 2), (0, 0)))
    return folder, ["frames=32"], {"x": padded, "y": LABELS}


def write_h5ad(folder: Path) -> Written:
    import anndata
    import pandas
    from scipy import sparse

    counts = VALUES.reshape(4, 30).astype(np.float32)
    with pandas.option_context("future.infer_string", False):  # anndata cannot write those strings
        cells = anndata.AnnData(sparse.csr_matrix(counts))
        cells.obs["cell_type"] = pandas.Categorical(["B", "B", "T", "T"])
        cells.write_h5ad(folder / "a.h5ad")
    return folder / "a.h5ad", [], {"x": counts, "y": LABELS}


def write_fasta(folder: Path) -> Written:
    from Bio import Seq, SeqIO, SeqRecord

    codes = np.tile(VALUES.reshape(4, 30) % 5, 3)  # longer than a line
    records = [
        SeqRecord.SeqRecord(Seq.Seq("".join("AcGTN"[c] for c in row)), "s", description=str(label))
        for row, label in zip(codes, LABELS, strict=True)
    ]
    SeqIO.write(records, folder / "a.fasta", "fasta")
    return folder / "a.fasta", [], {"x": np.eye(5)[codes][..., :4], "y": LABELS}


def write_extxyz(folder: Path) -> Written:
    import ase.io
    from ase.calculators.singlepoint import SinglePointCalculator

    init()  # ASE asks MPI for the number of ranks if mpi4py is imported
    positions = [VALUES[n, : n + 2, :3] / 4 for n in range(4)]
    structures = [ase.Atoms([6] * len(each), each) for each in positions]
    for energy, atoms in enumerate(structures):
        atoms.calc = SinglePointCalculator(atoms, energy=energy / 2, forces=-atoms.positions)
    ase.io.write(folder / "a.extxyz", structures)
    joined = np.concatenate(positions)
    fields = {"positions/values": joined, "forces/values": -joined, "energy": np.arange(4) / 2}
    return folder / "a.extxyz", [], fields


WRITERS: dict[str, tuple[str, Callable[[Path], Written]]] = {
    "GRIB": ("eccodes", write_grib),
    "NIfTI": ("nibabel", write_nifti),
    "DICOM": ("pydicom", write_dicom),
    "FITS": ("astropy", write_fits),
    "WAV": ("soundfile", write_wav),
    "h5ad": ("anndata", write_h5ad),
    "FASTA": ("Bio", write_fasta),
    "extxyz": ("ase", write_extxyz),
}


@pytest.mark.ci
@pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: recipe.name)
def test_files_and_folders_point_to_their_recipe(tmp_path: Path, recipe: FormatRecipe) -> None:
    assert f"pip install {recipe.package}" in SECTIONS[recipe.name]
    names = [f"a{recipe.suffixes[0].upper()}", f"a{recipe.suffixes[-1]}.gz"]
    for name in names + ["IM0001"] * bool(recipe.signature):
        (path := tmp_path / f"{name}.folder" / "class" / name).parent.mkdir(parents=True)
        path.write_bytes(bytes(recipe.offset) + recipe.signature)
        for given in (path, path.parents[1]):
            with raises(DataError, match=recipe.name, file=path) as caught:
                open_source([given])
            assert "--open" in caught.value.remedy
            assert f"{RECIPES_PAGE}#{recipe.name.lower()}" in caught.value.remedy


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.parametrize("name", [recipe.name for recipe in RECIPES])
def test_recipe_reads_what_its_library_wrote(tmp_path: Path, name: str) -> None:
    if find_spec(WRITERS[name][0]) is None:
        pytest.skip(f"the recipes need {WRITERS[name][0]}: run make setup-peers")
    # In a new process: anndata cannot import the mock CuPy, and ecCodes loads its own libraries.
    program = f"from {__name__} import check_recipe; check_recipe({name!r}, {str(tmp_path)!r})"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def check_recipe(name: str, folder: str) -> None:
    """Write files, shard them with the recipe, compare the shards, and train and predict."""
    sys.path.insert(0, str(ROOT))
    os.chdir(folder)
    (raw := Path(folder, "raw")).mkdir()
    path, more, fields = WRITERS[name][1](raw)
    with raises(DataError, match=name):
        open_source([path])
    arguments = [word for pair in more for word in ("--arg", pair)]
    if "class " not in (code := read_recipe(name)):
        check_function(name, str(path / "*/*" if path.is_dir() else path), arguments, fields)
        return
    Path("data.py").write_text(code)
    dataset = ["data.py:" + re.findall(r"class (\w+):", code)[0], "--arg", f"path={path}"]
    assert main(["shard", *dataset, "--shards", "1", "--out", "data"]) == 0
    with h5py.File("data/shard-00000.h5") as shard:
        for field, truth in fields.items():
            np.testing.assert_array_equal(shard[field][...], truth)


def read_recipe(name):
    (code,) = re.findall(r"```python\n(.*?)```", SECTIONS[name], re.DOTALL)
    return code


def check_function(name, files, arguments, fields):
    Path("readers.py").write_text(code := read_recipe(name))
    options = "".join(re.findall(r"Options: `(.*)`", SECTIONS[name])).split()
    options += ["--open", "readers.py:" + re.findall(r"def (\w+)", code)[0], *arguments]
    assert main(["shard", files, *options, "--out", "data"]) == 0
    stored = read_all("data")
    for field, truth in fields.items():
        np.testing.assert_array_equal(stored[field], np.float32(truth))
    assert main(["init", "data"]) == 0
    assert main(["train", "run.toml", "--set", "train.epochs=1", "--set", "train.output=run"]) == 0
    assert (
        main(["predict", "run", "new.csv" if Path("new.csv").exists() else files, "--out", "p.h5"])
        == 0
    )


def write_columns():
    import xarray

    axes = ("Time", "bottom_top", "south_north", "west_east")
    t = VALUES.reshape(2, 2, 6, 5) + 0.5
    fields = {"T": (axes, t), "QRAIN": (axes, -t), "PSFC": (axes[:1] + axes[2:], t[:, 0])}
    xarray.Dataset(fields).to_netcdf("wrfout", engine="scipy")
    return "wrfout", {"QRAIN": -np.moveaxis(t, 1, -1).reshape(-1, 2), "PSFC": t[:, 0].ravel()}


def write_blocks():
    fields = VALUES[:, :, :4] + 0.5
    places = [(i, j, 0) for i in (1, 0) for j in (0, 2, 1)]
    for step, field in enumerate(fields):
        with h5py.File(f"{3 - step}.athdf", "w") as file:
            file["prim"] = [[[field[2 * j : 2 * j + 2, 2 * i : 2 * i + 2]] for i, j, _ in places]]
            file["LogicalLocations"] = places
            file.attrs["Time"] = step / 4
    return "*.athdf", {"rho": fields[1:]}


def write_exodus():
    import xarray

    fields = {f"vals_nod_var{n}": (("time_step", "num_nodes"), VALUES[n] + 0.5) for n in (1, 2)}
    fields["name_nod_var"] = ("num_nod_var", np.array([b"strain\0x", b"stress"]))
    xarray.Dataset(fields).to_netcdf("out.e", engine="scipy")
    return "out.e", {"strain": VALUES[1].ravel() + 0.5, "stress": VALUES[2].ravel() + 0.5}


def write_particles():
    for step, name in enumerate(("before.h5", "after.h5")):
        ids = np.random.default_rng(step).permutation(30)
        with h5py.File(name, "w") as file:
            file[f"data/{step}/particles/beam/id"] = ids
            file[f"data/{step}/particles/beam/position/x"] = VALUES[step].ravel()[ids] + 0.5
    return "before.h5", {"x": VALUES[0].ravel() + 0.5, "x_label": VALUES[1].ravel() + 0.5}


def write_horizons():
    level = VALUES.ravel() + 0.5
    np.savetxt("a.csv", level, header="level", comments="")
    past = np.c_[level[:-3], level[1:-2]][..., None]
    return "a.csv", {"features": past, "label": np.c_[level[2:-1], level[3:]]}


def write_spectra():
    rows = VALUES.reshape(-1, 5)
    np.savetxt("a.csv", rows, "%d", ",", header="angle,nm400,nm550,nm700,width", comments="")
    Path("new.csv").write_text("width,angle\n1,2\n")
    return "a.csv", {"x": rows[:, ::4], "spectrum": rows[:, 1:4]}


def write_dates():
    days = np.arange(6, 367, 30)
    Path("a.csv").write_text("date,load\n" + "".join(f"2024-{day:03},{day}.5\n" for day in days))
    angle = 2 * np.pi * days / 365.25
    return "a.csv", {"features": np.c_[np.sin(angle), np.cos(angle)], "label": days + 0.5}


def write_repeated_times():
    rows = (f"{time},{time}.5,report {n}\n" for n, time in enumerate([0, 1, 1, 2, 3, 3, 4]))
    Path("a.csv").write_text("time,volume,id\n" + "".join(rows))
    return "a.csv", {"label": np.arange(2, 5) + 0.5}


def write_masks():
    from PIL import Image

    classes = np.random.default_rng(0).integers(0, 3, (4, 8, 8))
    pixels = np.uint8([(0, 0, 0), (255, 0, 0), (0, 0, 255)])[classes]
    for folder in ("images", "masks"):
        Path(folder).mkdir()
        for number, image in enumerate(pixels):
            Image.fromarray(image).save(f"{folder}/{number}.png")
    return "images/*", {"image": pixels, "mask": classes}


def write_molecules():
    rows = (f"{'C' * n}O,{n + 0.5},{-n - 0.5}\n" for n in range(20))
    Path("a.csv").write_text("smiles,nm400,nm700\n" + "".join(rows))
    Path("new.csv").write_text("smiles\nCCO\n")
    tokens = [[67] * n + [79] + [0] * (119 - n) for n in range(20)]
    return "a.csv", {"tokens": tokens, "spectrum": np.outer(np.arange(20) + 0.5, [1, -1])}


PRETRAINED = "Images for a pretrained module"
LAYOUTS = {
    "Strings with several labels": write_molecules,
    "Columns of a grid": write_columns,
    "Mesh blocks": write_blocks,
    "Exodus names": write_exodus,
    "Sorted particles": write_particles,
    "Several future steps": write_horizons,
    "A range of label columns": write_spectra,
    "Dates": write_dates,
    "Repeated times": write_repeated_times,
    "Masks in color": write_masks,
}


@pytest.mark.ci
@pytest.mark.parametrize(
    "name", [name for name in [*SECTIONS][1:] if name not in (*WRITERS, PRETRAINED)]
)
def test_recipe_of_a_layout(name, tmp_path, monkeypatch):
    pytest.importorskip("xarray")
    monkeypatch.chdir(tmp_path)
    files, fields = LAYOUTS[name]()
    check_function(name, files, [], fields)


@pytest.mark.ci
def test_recipe_for_a_pretrained_module(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    from PIL import Image
    from safetensors.torch import save_file

    monkeypatch.chdir(tmp_path)
    Path("readers.py").write_text(read_recipe(PRETRAINED))
    Path("net.py").write_text("import torch\ndef Net(): return torch.nn.Conv2d(3, 1, 1, 224)")
    save_file({"weight": torch.ones(1, 3, 1, 1), "bias": torch.zeros(1)}, "net.safetensors")
    Image.new("RGB", (9, 7), "red").save("a.png")
    options = "--weights net.safetensors --open readers.py:normalized --channels-last --out p.npz"
    assert main(["predict", "net.py:Net", "a.png", *options.split()]) == 0
    expected = 0.515 / 0.229 - 0.456 / 0.224 - 0.406 / 0.225
    assert np.load("p.npz")["value"].item() == pytest.approx(expected, rel=1e-5)
