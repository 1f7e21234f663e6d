"""`mpidl shard`, `train`, `evaluate` and `predict` in one process, on data of users."""

from __future__ import annotations

import errno
import os
import re
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from mpidl.checkpoint import read_checkpoint
from mpidl.data import Reader
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from tests.support.commands import (
    CONFIG,
    Run,
    configure,
    mpidl,  # noqa: F401
    series,
    trained,  # noqa: F401
    vectors,
)
from tests.support.data.damage import edit_manifest
from tests.support.raising import REMEDY

pytestmark = pytest.mark.ci


def table(path: Path, words: tuple[str, ...], label: str, samples: int = 60) -> None:
    """A CSV file of `vectors` with a word for each class."""
    arrays = vectors(samples)
    lines = [",".join(["a", "b", label, "c", "d", "e"])]
    for x, y in zip(arrays["x"], arrays["y"], strict=True):
        numbers = [f"{value:.4f}" for value in x]
        lines.append(",".join([*numbers[:2], words[y], *numbers[2:]]))
    path.write_text("\n".join(lines) + "\n")


@contextmanager
def full_disk(limit: int = 10_000) -> Iterator[None]:
    """A file-size limit stands for a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, before[1]))
    try:
        # A module that is first imported now would leave a truncated .pyc file behind.
        with mock.patch.object(sys, "dont_write_bytecode", True):
            yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_table_with_words_from_the_first_command_to_the_last(tmp_path: Path, mpidl: Run) -> None:
    """The README's way: --label with a name of the user's own."""
    table(tmp_path / "iris.csv", ("setosa", "versicolor", "virginica"), "species")
    status, made, err = mpidl(
        "shard", tmp_path / "iris.csv", "--out", tmp_path / "data", "--label", "species"
    )
    assert status == 0 and made["notes"] == [], err
    field = load_manifest(tmp_path / "data").fields["label"]
    assert field.role == "label" and field.class_names == ("setosa", "versicolor", "virginica")
    status, result, err = mpidl("train", configure(tmp_path, epochs=12))
    assert status == 0 and result["accuracy"] > 0.8
    assert (
        result["evaluated_on"] == "training"
        and "training accuracy" in err
        and "test accuracy" not in err
    )
    out = tmp_path / "p.csv"
    status, result, err = mpidl("predict", tmp_path / "run", tmp_path / "iris.csv", "--out", out)
    assert status == 0 and result["samples"] == 60, err


def test_options_of_a_format_on_the_command_line(tmp_path: Path, mpidl: Run) -> None:
    (tmp_path / "table.rows").write_text("1,2,0\n3,4,1\n5,6,0\n7,8,1\n")
    shard = ("shard", tmp_path / "table.rows", "--out", tmp_path / "data", "--label", "column3")
    status, _, err = mpidl(*shard)
    assert status == 1 and "--format" in err and "csv" in err
    status, made, err = mpidl(*shard, "--format", "csv", "--no-header")
    assert status == 0 and made["samples"] == 4 and made["notes"] == [], err
    status, made, err = mpidl(*shard, "--format", "csv", "--overwrite")
    assert status == 0 and "header" in made["notes"][0], err
    np.savez(tmp_path / "a.npz", **vectors())
    status, _, err = mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / "b", "--header")
    assert status == 1 and re.search("--header.*npz.*csv", err)


def test_the_way_out_of_a_label_with_an_unusual_name(tmp_path: Path, mpidl: Run) -> None:
    """Each message leads to the next command, none in a circle."""
    arrays = vectors()
    np.savez(tmp_path / "a.npz", x=arrays["x"], category=arrays["y"])
    shard = ("shard", tmp_path / "a.npz", "--out", tmp_path / "data", "--overwrite")
    status, made, err = mpidl(*shard)
    assert (
        status == 0 and re.search("--label.*category", made["notes"][0]) and made["notes"][0] in err
    )
    status, _, err = mpidl("train", configure(tmp_path))
    assert status == 1 and "category (other)" in err and "--label NAME" in err
    status, _, err = mpidl("train", configure(tmp_path), "--set", "data.label=category")
    assert status == 1 and "--label category" in err
    assert mpidl(*shard, "--label", "category")[0] == 0
    assert mpidl("train", configure(tmp_path), "--set", "data.label=category")[0] == 0
    assert mpidl("train", configure(tmp_path), "--overwrite")[0] == 0


def test_real_numbers_as_targets_do_not_become_classes(tmp_path: Path, mpidl: Run) -> None:
    rows = np.random.default_rng(0).normal(size=(600, 3))
    (tmp_path / "a.csv").write_text(
        "a,b,target\n" + "".join(f"{a:.5f},{b:.5f},{c:.5f}\n" for a, b, c in rows)
    )
    status, made, err = mpidl("shard", tmp_path / "a.csv", "--out", tmp_path / "data")
    assert status == 0 and made["notes"] == []
    named = ("--set", "task.name=classification")
    status, _, err = mpidl("train", configure(tmp_path), *named)
    assert status == 1 and "real numbers" in err and "regression" in err and "--label" not in err
    status, found, _ = mpidl("train", configure(tmp_path))
    assert status == 0 and "accuracy" not in found


def test_channels_first_images_on_the_command_line(tmp_path: Path, mpidl: Run) -> None:
    np.savez(tmp_path / "a.npz", x=np.zeros((30, 3, 8, 9), np.uint8), y=np.arange(30) % 3)
    shard = ("shard", tmp_path / "a.npz", "--out", tmp_path / "data")
    status, made, err = mpidl(*shard)
    assert status == 0 and re.search(r"'x'.*\(sample,\schannel,\sy,\sx\)", err)
    status, made, err = mpidl(*shard, "--axes=sample,channel,y,x", "--overwrite")
    assert status == 0 and made["fields"]["x"] == "uint8[8, 9, 3] (feature)"
    assert re.search("'x'.* 0 ", made["notes"][0])
    status, _, err = mpidl("train", configure(tmp_path, "cnn"))
    assert status == 0 and re.search("note: .*'x'.* 0 ", err), (
        "said again, not silently divided by 1"
    )


@pytest.mark.slow
def test_series_are_trained_evaluated_and_predicted(tmp_path: Path, mpidl: Run) -> None:
    np.savez(tmp_path / "a.npz", **series(300))
    np.savez(tmp_path / "b.npz", **series(60, 1))
    mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / "data")
    mpidl("shard", tmp_path / "b.npz", "--out", tmp_path / "test")
    run = configure(tmp_path, "lstm", "units = 16\ndepth = 1", epochs=6)
    status, result, err = mpidl("train", run, "--set", f"data.test={tmp_path}/test")
    assert status == 0 and result["accuracy"] > 0.9 and result["evaluated_on"] == "test", err
    assert re.search("6 epoch.*accuracy", err)
    assert (
        read_checkpoint(tmp_path / "run" / "checkpoints" / "best.h5").meta.inputs["layout"]
        == "series"
    )
    status, found, _ = mpidl("evaluate", tmp_path / "run", "--data", tmp_path / "test")
    assert status == 0 and found["accuracy"] == pytest.approx(
        max(found["accuracy"], result["accuracy"])
    )
    status, found, _ = mpidl(
        "predict", tmp_path / "run", tmp_path / "b.npz", "--out", tmp_path / "p.npz"
    )
    labels = np.load(tmp_path / "p.npz")["label"]
    assert status == 0 and (labels == series(60, 1)["y"]).mean() > 0.9


def test_the_layout_of_a_field_can_be_chosen(tmp_path: Path, mpidl: Run) -> None:
    rng = np.random.default_rng(0)
    np.savez(
        tmp_path / "a.npz", x=rng.normal(size=(60, 12, 8)).astype(np.float32), y=np.arange(60) % 3
    )
    mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / "data")
    assert mpidl("train", configure(tmp_path, "cnn"))[0] == 0, (
        "for a cnn (12, 8) is a gray image, as ever"
    )
    assert (
        read_checkpoint(tmp_path / "run" / "checkpoints" / "step-00000003.h5").meta.inputs["layout"]
        == "image"
    )
    for model, layout, words in [
        ("cnn", "series", "'cnn' takes images"),
        ("lstm", "image", "'lstm'.*series"),
    ]:
        status, _, err = mpidl(
            "train", configure(tmp_path, model), "--set", f"data.layout={layout}", "--overwrite"
        )
        assert status == 1 and re.search(words, err) and "set data.layout" in err


@pytest.mark.parametrize(
    ("model", "shape", "words"),
    [
        ("cnn", (20,), "'cnn'.*images"),
        ("lstm", (20,), "'lstm'.*series"),
        ("lstm", (8, 8, 3), "'lstm'.*series"),
        ("unet", (8, 8, 3), r"'classification'.*\(3,\)"),
        ("gpt", (20,), r"'classification'.*\(3,\)"),
    ],
)
def test_models_that_do_not_fit_the_data(
    tmp_path: Path, mpidl: Run, model: str, shape: tuple[int, ...], words: str
) -> None:
    """unet and gpt used to read labels beyond the end of their memory."""
    rng = np.random.default_rng(0)
    np.savez(
        tmp_path / "a.npz", x=rng.normal(size=(60, *shape)).astype(np.float32), y=np.arange(60) % 3
    )
    mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / "data")
    status, _, err = mpidl("train", configure(tmp_path, model))
    assert status == 1 and re.search(words, err) and REMEDY in err


def test_a_label_for_each_step_is_refused(tmp_path: Path, mpidl: Run) -> None:
    np.savez(tmp_path / "a.npz", x=series(60)["x"], y=np.zeros((60, 12), np.int64))
    mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / "data")
    status, _, err = mpidl("train", configure(tmp_path, "lstm"))
    assert status == 1 and "(12,)" in err and "one class" in err


def test_an_impossible_number_of_classes_in_a_manifest(tmp_path: Path, mpidl: Run) -> None:
    np.savez(tmp_path / "a.npz", **vectors())
    mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / "data")
    for classes in (-1, 0, 10**12):
        edit_manifest(lambda tree, classes=classes: tree["fields"]["y"].update(classes=classes))(
            tmp_path / "data"
        )
        status, _, err = mpidl("train", configure(tmp_path))
        assert status == 1 and "classes" in err and "manifest.json" in err and REMEDY in err


@pytest.mark.ci("predict {0}/w.csv", "shard --shared")
@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ("export", "{0}/run", "{0}/w.safetensors"),
        ("export", "{0}/run", "{0}/w.onnx"),
        ("predict", "{0}/run", "{0}/a.npz", "--out", "{0}/w.csv"),
        ("predict", "{0}/run", "{0}/a.npz", "--out", "{0}/w.h5"),
        ("plan", "--plot", "{0}/w.png"),
        ("shard", "{0}/a.npz", "--out", "{0}/w"),
        ("shard", "{0}/a.npz", "--out", "{0}/w", "--shared"),
    ],
    ids=lambda command: " ".join(command[:1] + command[-1:]),
)
def test_a_full_disk_leaves_nothing_and_says_so(
    trained: Path, mpidl: Run, command: tuple[str, ...]
) -> None:
    if command[0] == "plan":
        pytest.importorskip("matplotlib.font_manager")  # which may write its cache
    before = sorted(trained.iterdir())
    with full_disk():
        status, _, err = mpidl(*(part.format(trained) for part in command))
    assert (
        status == 1
        and "mpidl: error" in err
        and os.strerror(errno.EFBIG) in err
        and "ulimit -f" in err
    ), err
    assert "train.output" not in err and sorted(trained.iterdir()) == before


def test_a_table_is_made_again_after_a_full_disk(
    trained: Path, mpidl: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same command goes on, as for other files, also where all was computed."""

    def full(*args: Any, **options: Any) -> None:
        raise DataError("cannot be written: No space left on device", where="p.csv")

    command = ("predict", trained / "run", trained / "a.npz", "--out", trained / "p.csv")
    with monkeypatch.context() as patch:
        patch.setattr("mpidl.inference.jobs.job.export_predictions", full)
        assert mpidl(*command)[0] == 1
    assert {p.name for p in trained.glob("p.*")} == {"p.csv.h5.partial", "p.csv.h5.partial.parts"}
    assert mpidl(*command)[0] == 0
    assert [path.name for path in trained.glob("p.*")] == ["p.csv"]


@pytest.mark.slow
@pytest.mark.usefixtures("curves")
def test_curves_that_cannot_be_drawn_do_not_fail_a_run(trained: Path, mpidl: Run) -> None:
    (trained / "run" / "training.png").unlink(missing_ok=True)
    (trained / "run" / "training.png").mkdir()
    status, result, err = mpidl("train", configure(trained), "--overwrite")
    assert status == 0 and result["checkpoint"] and re.search("note: .*curves", err)


@pytest.mark.parametrize("pattern", ["a.npz", "run/checkpoints/*.h5"])
def test_predictions_replace_nothing_that_they_read(
    trained: Path, mpidl: Run, pattern: str
) -> None:
    out = max(trained.glob(pattern))
    before = out.read_bytes()
    options = ("--out", out, "--overwrite")
    status, _, err = mpidl("predict", trained / "run", trained / "a.npz", *options)
    assert status == 1 and re.search(f"{out.name}.*output", err) and out.read_bytes() == before


def test_what_is_no_checkpoint_is_not_to_be_sharded_again(trained: Path, mpidl: Run) -> None:
    (trained / "notes.h5").write_text("hello " * 100)
    status, _, err = mpidl("evaluate", trained / "notes.h5", "--data", trained / "data")
    assert status == 1 and re.search("notes.h5.*HDF5", err) and "shard" not in err


def test_words_that_would_be_numbered_otherwise(tmp_path: Path, mpidl: Run) -> None:
    """A test table without one of the classes numbers the others from 0 again.

    Its accuracy would be wrong.
    """
    table(tmp_path / "a.csv", ("cat", "dog", "emu"), "label")
    table(tmp_path / "b.csv", ("dog", "emu", "emu"), "label")
    for name, out in (("a.csv", "data"), ("b.csv", "test")):
        assert mpidl("shard", tmp_path / name, "--out", tmp_path / out)[0] == 0
    run = ("train", configure(tmp_path), "--overwrite", "--set")
    status, _, err = mpidl(*run, f"data.test={tmp_path}/test")
    assert status == 1 and re.search("0 .*'label'.*'dog'.*'cat'", err)
    assert mpidl(*run, f"data.test={tmp_path}/data")[0] == 0
    status, _, err = mpidl(
        "evaluate", tmp_path / "run", "--data", tmp_path / "test", "--trust-held-out"
    )
    assert status == 1 and re.search("0 .*'label'.*'dog'.*'cat'", err), (
        "the checkpoint knows the names"
    )
    assert mpidl("evaluate", tmp_path / "run", "--data", tmp_path / "data")[0] == 0


def test_several_features_and_labels_of_a_table(tmp_path: Path, mpidl: Run) -> None:
    """Named columns become the vectors "features" and "label", in the order of their names."""
    rows = "".join(f"{n},2,{n / 4},1,x\n" for n in range(9))
    (tmp_path / "a.csv").write_text("a,b,c,d,word\n" + rows)
    shard = ("shard", tmp_path / "a.csv", "--out", tmp_path / "t", "--overwrite")
    names = ("--label", "c", "--label", "d", "--feature", "b", "--feature", "a")
    assert mpidl(*shard, *names)[0] == 0
    with Reader(tmp_path / "t") as reader:
        found = reader.read([(0, 9)])
    assert found["features"].tolist() == [[2, n] for n in range(9)]
    assert found["label"].tolist() == [[n / 4, 1] for n in range(9)]
    assert load_manifest(tmp_path / "t").fields["label"].statistics is not None
    for more, words in (
        (("--feature", "z"), r"'z'.*a,\sb,\sc,\sd,\sword"),
        (("--feature", "a", "--label", "a"), "'a'.*feature.*label"),
        (("--feature", "a", "--label", "b", "--label", "word"), "'word' holds words"),
    ):
        status, _, err = mpidl(*shard, *more)
        assert status == 1 and re.search(words, err) and REMEDY in err


def test_look_takes_the_label_of_an_hdf5_file(tmp_path: Path, mpidl: Run) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"], file["kind"] = np.zeros((30, 2), np.float32), np.arange(30) % 3
    status, found, err = mpidl("look", tmp_path / "a.h5", "--label", "kind")
    assert status == 0, err
    assert found["parts"][0]["fields"]["kind"]["role"] == "label"


def test_files_of_next_month_are_trained_on_with_those_before(tmp_path: Path, mpidl: Run) -> None:
    """Their columns have another order, a word and a class are missing, and dtypes differ."""
    rows = [(n % 7, "ABC"[n % 3], "xyz"[n % 3]) for n in range(60)]
    first, second = tmp_path / "1.csv", tmp_path / "2.csv"
    first.write_text("t;kind;y\n" + "".join(f"{t},5;{kind};{y}\n" for t, kind, y in rows))
    second.write_text("y,T [s],kind\n" + "".join(f"{y},{t}.5,{k}\n" for t, k, y in rows if k > "A"))
    given = "--label", "y", "--split", "0.8,0.2"
    assert mpidl("shard", first, "--out", tmp_path / "one", *given)[0] == 0
    status, _, err = mpidl("shard", second, "--out", tmp_path / "two", "--like", tmp_path / "one")
    assert status == 0, err
    both = f'train = ["{tmp_path}/one/train", "{tmp_path}/two"]'
    text = CONFIG.format(folder=tmp_path, model="mlp", options="hidden = [4]", epochs=1)
    (tmp_path / "run.toml").write_text(text.replace(f'train = "{tmp_path}/data"', both))
    status, _, err = mpidl("train", tmp_path / "run.toml")
    assert status == 0, err
    with Reader(tmp_path / "two") as reader:
        samples = reader.read([(0, 2)])
    assert samples["features"].tolist() == [[1.5, 0, 1, 0], [2.5, 0, 0, 1]]
    assert samples["label"].tolist() == [1, 2]
    second.write_text("y,t,kind\nnew,1.5,B\n")
    status, _, err = mpidl("shard", second, "--out", tmp_path / "3", "--like", tmp_path / "one")
    assert status == 1 and re.search(r"'new'.*x,\sy,\sz", err)


def test_a_run_that_goes_on_with_new_data_keeps_the_units_of_its_model(
    tmp_path: Path, mpidl: Run
) -> None:
    """Weights mean what they have learned only where inputs and targets are normalized as then."""
    rng = np.random.default_rng(0)
    text = CONFIG.format(folder=tmp_path, model="mlp", options="hidden = [8]", epochs=20)
    (tmp_path / "run.toml").write_text(text)
    for name, shift in (("data", 0.0), ("new", 5.0)):
        x = rng.normal(shift, 1, (200, 2)).astype(np.float32)
        np.savez(tmp_path / "a.npz", x=x, y=100 + 10 * x.sum(axis=1))
        assert mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / name)[0] == 0
    assert mpidl("train", tmp_path / "run.toml")[0] == 0
    new = "--set", f"data.train={tmp_path}/new"
    status, _, err = mpidl("train", tmp_path / "run.toml", "--resume", *new)
    assert status == 1 and "data.train" in err
    assert f'model.weights = "{tmp_path}/run"' in err
    more = "--set", f"model.weights={tmp_path}/run", "--set", f"train.output={tmp_path}/next"
    status, _, err = mpidl("train", tmp_path / "run.toml", *new, *more, "--set", "train.epochs=1")
    assert status == 0, err
    specs = []
    for folder in ("run", "next"):
        file = max((tmp_path / folder / "checkpoints").glob("step-*.h5"))
        inputs: Any = read_checkpoint(file).meta.inputs
        specs.append([inputs["features"][0]["mean"], inputs["target"]["fields"][0]["std"]])
    assert specs[0] == specs[1]
