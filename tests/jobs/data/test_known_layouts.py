"""Well-known dataset layouts train in place on 2 ranks, and predictions join to the source."""

import shlex
import tomllib
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import open_file
from tests.jobs.helpers import mpidl
from tests.support.data.known_layouts import write_layout

SPLIT = " --split 0.75,0.25"
# name -> writer, files, options, task, and the path of the first feature within a source group
LAYOUTS = {
    "well": (
        "the_well",
        "well/train/*",
        "--feature density --feature pressure --feature velocity --axes sample,time,x,y "
        "--axes velocity=sample,time,x,y,channel" + SPLIT,
        "rollout",
        "t0_fields/density",
    ),
    "burgers": (
        "pdebench",
        "burgers/*",
        "--feature tensor --label tensor --axes sample,time,x --frames 4 --ahead 1" + SPLIT,
        "regression",
        "tensor",
    ),
    "darcy": ("pdebench", "darcy/*", "--feature nu --label tensor" + SPLIT, "regression", "nu"),
    "react": (
        "pdebench",
        "react/*",
        "--sample-per group --feature data --axes time,x,y,channel" + SPLIT,
        "rollout",
        "data",
    ),
    "fastmri": (
        "fastmri",
        "fastmri/*",
        "--feature kspace --label reconstruction_esc --pad 0 --group file" + SPLIT,
        "regression",
        "kspace",
    ),
    "pcam": ("patch_camelyon", "pcam/*train*", SPLIT, "classification", "x"),
    "galaxy": (
        "galaxy10",
        "galaxy/*",
        "--feature images --label ans --stratify" + SPLIT,
        "classification",
        "images",
    ),
    "stead": (
        "stead",
        "stead/*",
        "--feature data/{trace_name} --label source_magnitude --group source_id" + SPLIT,
        "regression",
        "",
    ),
    "radio": (
        "radioml",
        "radio/*",
        "--feature X --label Y --read Z=id --stratify" + SPLIT,
        "classification",
        "X",
    ),
    "ani": (
        "ani1x",
        "ani/*",
        "--feature */coordinates --label */wb97x_dz.energy --pad 0 --group group" + SPLIT,
        "regression",
        "coordinates",
    ),
    "atlas": (
        "atlas_jets",
        "atlas/*",
        "--feature tracks --label jets/HadronConeExclTruthLabelID --missing mean "
        "--group jets/eventNumber" + SPLIT,
        "classification",
        "tracks",
    ),
    "calo": (
        "calo_challenge",
        "calo/*",
        "--label incident_energies" + SPLIT,
        "regression",
        "showers",
    ),
    "sevir": ("sevir", "sevir/*", "--axes sample,y,x,time" + SPLIT, "rollout", "vil"),
    "climate": (
        "climatenet",
        "climate/train/*",
        "--feature TMQ --feature PSL --label LABELS" + SPLIT,
        "segmentation",
        "TMQ",
    ),
    "robo": (
        "robomimic",
        "robo/*",
        "--feature data/*/obs/object --label data/*/actions --split mask",
        "regression",
        "obs/object",
    ),
    "so2sat": ("so2sat", "so2sat/training.h5", SPLIT, "classification", "sen1"),
}
PLACES = ("source_file", "source_group", "source_row", "source_step")


def on_two_ranks(*arguments):
    job = mpidl(2, *map(str, arguments))
    assert job.status == 0, job.err


def list_places(predictions):
    return list(
        zip(*(predictions[name].tolist() for name in PLACES if name in predictions), strict=True)
    )


def read_first_value(predictions, number, inner):
    """Return the first number of a sample's input, from the place that its prediction names."""
    place = {name: predictions[name][number] for name in PLACES if name in predictions}
    with open_file(place.pop("source_file").decode()) as file:
        path = f"{place.pop('source_group', b'').decode()}/{inner}"
        value = file[path][tuple(place.values())].flat[0]
    return value[0] if value.dtype.names else value.real


@pytest.mark.ci("stead")
@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_layout_trains_in_place(name, tmp_path, monkeypatch):
    writer, pattern, options, task, inner = LAYOUTS[name]
    if name == "climate":
        pytest.importorskip("xarray")
    monkeypatch.chdir(tmp_path)
    write_layout(writer)
    files = sorted(tmp_path.glob(pattern))
    data = tmp_path / "data"
    on_two_ranks("index", *files, *shlex.split(options), "--out", data)
    assert main(["init", str(data)]) == 0
    settings = tomllib.loads(Path("run.toml").read_text())
    assert settings["task"]["name"] == task
    changes = ["train.max_steps=2", f"train.output={tmp_path / 'run'}"]
    if settings["model"]["name"] == "fno":
        changes += ["model.width=4", "model.depth=1", "model.modes=2"]
    on_two_ranks("train", tmp_path / "run.toml", *(f"--set={text}" for text in changes))

    held_out = settings["data"]["validation"]
    assert main(["predict", "run", held_out, "--out", "split.npz"]) == 0
    on_two_ranks("predict", tmp_path / "run", *files, "--metrics", "--out", tmp_path / "all.npz")
    split = dict(np.load("split.npz"))
    whole = dict(np.load("all.npz"))
    rows = {place: row for row, place in enumerate(list_places(whole))}
    output = next(key for key in split if key.startswith(("value", "probability")))
    joined = whole[output][[rows[place] for place in list_places(split)]]
    np.testing.assert_allclose(split[output], joined, rtol=1e-3, atol=1e-4 * abs(joined).max())
    with Reader(held_out) as reader:
        feature = next(name for name, field in reader.fields.items() if field.role == "feature")
        for number, sample in enumerate(reader.read([(0, min(len(reader), 20))])[feature]):
            assert sample.flat[0] == read_first_value(split, number, inner)
