"""`init` and `fit` choose models that suit the data, and accept what the manual recommends."""

import shlex
import tomllib
from pathlib import Path

import h5py
import numpy as np
import pytest

import mpidl
from mpidl.api.settings import choose_settings
from mpidl.cli.main import main
from mpidl.config import build_config
from mpidl.errors import ConfigError
from tests.support.raising import raises
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)


def shard_shapes(inputs, outputs, options=""):
    rng = np.random.default_rng(0)
    x, y = (rng.normal(size=(28, *shape)).astype("f4") for shape in (inputs, outputs))
    shard_arrays({"x": x, "y": y}, 20, options)


def model_of_fit(**given):
    return choose_settings([Path("data/train")], None, given, 1)["model"]


@pytest.mark.parametrize(
    ("shape", "options", "name"),
    [
        ((3, 3), "", "mlp"),
        ((6, 6), "", "mlp"),
        ((10, 3, 3), "", "mlp"),
        ((6, 6), "--axes sample,y,x", "fno"),
        ((3, 3), "--axes sample,time,channel", "lstm"),
        ((12, 3), "", "lstm"),
    ],
)
def test_small_tensors_get_an_mlp(shape, options, name):
    shard_shapes(shape, shape, options)
    command("init data")
    config = mpidl.load_config("run.toml")
    assert config.model.name == model_of_fit()["name"] == name
    assert bool(config.task.linear_path) == (name == "mlp" and shape == (3, 3))


@pytest.mark.core("unet-inputs0-outputs0")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "inputs", "outputs"),
    [
        ("unet", (20, 28, 1), (20, 28, 1)),
        ("unet", (17, 19), (17, 19)),
        ("fno", (10, 12, 2), (10, 12, 1)),
        ("fno", (12, 2), (12, 1)),
        ("vit", (10, 12, 3), ()),
        ("resnet", (10, 12, 3), ()),
        ("cnn", (3, 12, 3), ()),
        ("lstm", (32, 2), (32, 1)),
    ],
)
def test_a_requested_model_is_sized(name, inputs, outputs):
    shard_shapes(inputs, outputs)
    command(f"init data --model {name}")
    command("train run.toml --set train.epochs=1")
    assert len(model_of_fit(model={"name": name})) > 1


@pytest.mark.parametrize(
    ("inputs", "outputs", "warns"),
    [
        ((12, 12), (24, 24), True),
        ((16, 16, 2), (8, 8, 2), True),
        ((16, 1), (64, 1), True),
        ((12, 12), (12, 12), False),
        ((12, 12, 1), (12, 12, 1, 1), False),
        ((12, 12, 2), (12, 12, 1, 2), False),
        ((12, 12), (3, 3), False),
        ((48, 3), (12, 3), False),
        ((5,), (12, 12), False),
    ],
)
def test_fields_on_different_grids(capsys, inputs, outputs, warns):
    shard_shapes(inputs, outputs)
    command("init data")
    assert ("warning: no built-in model" in capsys.readouterr().err) == warns
    if warns:
        assert main(["init", "data", "--model", "fno", "--overwrite"])
        assert "different grids" in capsys.readouterr().err


@pytest.mark.parametrize("count", [50, 51])
def test_many_scattered_outliers_are_not_listed(capsys, count):
    x, y = np.random.default_rng(0).normal(size=(2, 620, 1))
    y[5 : 10 * count : 10] = 1e4
    shard_arrays({"x": x, "y": y}, 600, "")
    command("init data")
    text = capsys.readouterr().err
    assert "determine the scale" in text and ("--isel" in text) == (count == 50)


def write_scans(axes, channels, dtype):
    rng = np.random.default_rng(0)
    Path("scans").mkdir()
    shapes = rng.integers(8, 14, (12, axes)) + (8 if axes == 2 else 0)
    for number, shape in enumerate(shapes):
        with h5py.File(f"scans/{number:02}.h5", "w") as file:
            file["image"] = rng.normal(size=(*shape, *channels)).astype("f4")
            file["mask"] = rng.integers(0, 2, shape).astype(dtype)
    return shapes


SCANS = "scans --sample-per file --feature image --label mask --split 0.7,0.3 --out data"


@pytest.mark.core("shard-2-channels0-u1")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("verb", "axes", "channels", "dtype"),
    [
        ("shard", 2, (), "u1"),
        ("index", 2, (3,), "u1"),
        ("shard", 2, (), "f4"),
        ("index", 3, (1,), "u1"),
    ],
)
def test_images_of_different_sizes_get_patches(verb, axes, channels, dtype):
    shapes = write_scans(axes, channels, dtype)
    command(f"{verb} {SCANS}")
    command("init data")
    command("train run.toml --set train.epochs=1")
    command("predict runs/data scans --out masks.h5")
    with h5py.File("masks.h5") as file:
        sizes = file["label_sizes" if dtype == "u1" else "value_sizes"][:]
    np.testing.assert_array_equal(sizes, shapes)


@pytest.mark.parametrize("verb", ["shard", "index"])
def test_padded_classes_need_consent(capsys, verb):
    write_scans(2, (), "u1")
    assert main(shlex.split(f"{verb} {SCANS} --pad 0")) == 1
    assert "--read mask=class" in capsys.readouterr().err
    command(f"{verb} {SCANS} --pad 0 --read mask=class")
    with mpidl.Reader("data/train") as reader:
        assert reader.fields["mask"].classes and not reader.fields["mask"].ragged


@pytest.mark.parametrize("classes", [20, 21])
def test_many_unnamed_classes_may_be_a_quantity(capsys, classes):
    y = np.arange(6 * classes) % classes
    shard_arrays({"x": np.eye(classes, dtype="f4")[y], "y": y}, 4 * classes)
    capsys.readouterr()
    command("init data")
    assert ("--real-labels" in capsys.readouterr().err) == (classes > 20)
    assert ("what to do: if the label is a quantity" in train()[1]) == (classes > 20)


def test_labels_that_count_from_one_get_no_second_note():
    y = 1 + np.arange(24) % 2
    shard_arrays({"x": np.float32(y)[:, None], "y": y}, 16)
    assert "have no sample" not in train()[1]


def test_init_shows_how_to_assign_folds(capsys):
    np.savez("all.npz", x=np.arange(60.0).reshape(30, 2), y=np.arange(30.0))
    command("shard all.npz --split 0.4,0.3,0.3 --split-names a,b,c --out data")
    assert main(["init", "data"])
    assert not main(shlex.split(capsys.readouterr().err.rpartition("as in: mpidl ")[2]))


@pytest.mark.parametrize(
    ("task", "option", "loss"),
    [
        ("auto", "class_weights", "cross_entropy"),
        ("segmentation", "class_weights", "cross_entropy"),
        ("multilabel", "pos_weight", "bce"),
    ],
)
def test_options_of_the_default_loss(task, option, loss):
    tree = {"data": {"train": "-"}, "task": task, "loss": {option: [1, 5]}}
    named = tree | {"loss": {"name": loss, option: [1, 5]}}
    assert build_config(tree, "test") == build_config(named, "test")
    with raises(ConfigError, setting=f"loss.{option}"):
        build_config(tree | {"task": "regression"}, "test")


def test_fit_starts_from_the_folder_of_a_run():
    x = np.random.default_rng(0).random((40, 2))
    first = mpidl.fit(x, x[:, 0], epochs=2, output="runs/0", verbose=False)
    second = mpidl.fit(x, x[:, 0], model={"weights": "runs/0"}, epochs=1, optim={"lr": 1e-12})
    np.testing.assert_allclose(second.predict(x), first.predict(x), atol=1e-6)


@pytest.mark.parametrize(("outputs", "epochs"), [(128, 33), (129, 100)])
def test_ramps_shorten_only_a_run_with_few_outputs(outputs, epochs):
    x = np.random.default_rng(0).normal(size=(90, 1)).astype("f4")
    shard_arrays({"x": x, "y": np.tile(abs(x), outputs)}, 80)
    command("init data")
    assert mpidl.load_config("run.toml").train.epochs == epochs


def test_an_fno_for_continuous_fields_gets_the_tuned_optimizer(rng):
    x = rng.normal(size=(40, 16, 1)).astype("f4")
    np.savez("lines.npz", x=x, y=x**2)
    command("shard lines.npz --feature x --label y --out data")
    command("init data")
    tuned = {"lr": 0.01, "beta2": 0.99, "weight_decay": 0.3}
    assert tomllib.loads(Path("run.toml").read_text())["optim"].items() >= tuned.items()

    def fit(**given):
        run = mpidl.fit("data", train={"max_steps": 1}, verbose=False, **given)
        return run.settings["optim"]

    assert fit().items() >= tuned.items()
    assert fit(model={"name": "fno", "width": 8})["lr"] == 0.002
    assert fit(optim={"lr": 0.001}).get("beta2") is None
