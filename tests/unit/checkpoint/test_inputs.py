"""What a model is given of a data set."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from mpidl.assembly.build import build_for_data, build_model
from mpidl.assembly.inputs import SIZES, Inputs, Scale, choose_task
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import route_notes
from mpidl.config import Config, ModelConfig, build_config
from mpidl.data.schema.field import Field, Statistics
from mpidl.data.schema.manifest import Manifest, Shard, new_manifest
from mpidl.errors import ConfigError, DataError, MpidlError
from mpidl.models import MODELS
from mpidl.options import Place
from mpidl.task import InputSpec, Task, TaskConfig
from tests.support.raising import raises


def manifest(shape: tuple[int, ...], **feature: Any) -> Manifest:
    fields = {
        "x": Field("float32", shape, "feature", **feature),
        "y": Field("int64", (), "label", 3),
    }
    return new_manifest("shards", fields, (Shard("a.h5", 10, 1, "0" * 64),))


def choose(name: str, **options: Any) -> ModelConfig:
    return ModelConfig.read({"name": name} | options, Place(("model",), lambda key: key))


def config(model: str, loss: str = "cross_entropy", **data: Any) -> Config:
    tree = {"data": {"train": "data"} | data, "model": {"name": model}, "loss": {"name": loss}}
    return build_config(tree, "test")


def spec(shape: tuple[int, ...], model: str, **data: Any) -> Any:
    return choose_task(manifest(shape), config(model, **data)).spec


def task(found: InputSpec, **section: Any) -> Task:
    return TaskConfig.read(section, Place(("task",))).create(found)


def test_every_model_says_what_it_takes() -> None:
    assert {MODELS[name].samples for name in MODELS} <= {*SIZES, "any"}


@pytest.mark.parametrize(
    ("model", "layout", "shape"),
    [
        ("cnn", "auto", (16, 16, 1)),
        ("mlp", "auto", (16, 16, 1)),
        ("lstm", "auto", (16, 16)),
        ("vit", "image", (16, 16, 1)),
        ("lstm", "series", (16, 16)),
        ("mlp", "series", (16, 16)),
    ],
)
def test_the_layout_of_two_extents(model: str, layout: Any, shape: tuple[int, ...]) -> None:
    found = spec((16, 16), model, layout=layout)
    assert found.shape == shape and found.features[0].shape == (16, 16)


@pytest.mark.parametrize("shape", [(20,), (16, 16, 3), (2, 3, 4, 5)])
def test_other_extents_are_what_they_are(shape: tuple[int, ...]) -> None:
    assert spec(shape, "mlp").shape == shape


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("shape", [(16,), (16, 16), (16, 16, 3), (3, 4, 5, 6)])
def test_a_model_is_a_classifier_of_the_samples_or_refused(
    model: str, shape: tuple[int, ...]
) -> None:
    try:
        built = build_for_data(choose(model, size="tiny"), task(spec(shape, model)), NumpyOps())
    except MpidlError as error:
        assert error.remedy
    else:
        assert built.output_shape == (3,)


def test_a_layout_for_other_extents_is_said_to_do_nothing() -> None:
    notes: list[str] = []
    with route_notes(notes.append):
        choose_task(manifest((20,)), config("mlp", layout="series"))
    assert len(notes) == 1 and "data.layout" in notes[0]


def test_outputs_for_every_step_are_refused() -> None:
    options = {"units": 4, "depth": 1, "sequences": True}
    with pytest.raises(ConfigError, match="classification"):
        build_for_data(choose("lstm", **options), task(spec((8, 2), "lstm")), NumpyOps())


@pytest.mark.parametrize("data", [{}, {"mean": 2.0}, {"std": 4.0}])
def test_normalization(data: dict[str, float]) -> None:
    notes: list[str] = []
    for std in (0.0, 3.0):
        held = manifest((4,), statistics=Statistics.with_checksum(7.0, std))
        with route_notes(notes.append):
            found = choose_task(held, config("mlp", **data)).spec
        (field,) = found.features
        assert field.mean == (data.get("mean", 7.0),)
        assert field.std == (data.get("std", std or 1.0),)
    assert len(notes) == ("std" not in data)


@pytest.mark.parametrize(("layout", "number"), [("auto", 3), ("image", 1)])
def test_steps_of_a_table_are_normalized_column_by_column(layout: str, number: int) -> None:
    statistics = Statistics.with_checksum(2.0, 1.0, (1.0, 2.0, 3.0), (1.0, 1.0, 1.0))
    held = manifest((24, 3), statistics=statistics, reference={"frames": 24.0})
    (field,) = choose_task(held, config("mlp", layout=layout)).spec.features
    assert len(field.mean) == number


@pytest.mark.parametrize(
    ("model", "options", "words"),
    [
        ("mlp", {"hidden": "abc"}, "hidden.*'abc'.*list"),
        ("mlp", {"hidden": [-3]}, "hidden.*-3.*least 1"),
        ("mlp", {"hidden": [0]}, "hidden.*0.*least 1"),
        ("mlp", {"hidden": [10**12, 10**12]}, "build.*'mlp'"),
        ("mlp", {"hiden": [3]}, "'model.hidden'"),
        ("mlp", {"size": "tinny"}, "'tiny'"),
        ("mpl", {}, "'mlp'"),
        ("lstm", {"dropout": 1.0}, "dropout.* 1.0"),
        ("lstm", {"units": 2.5}, "units.* 2.5"),
        ("resnet", {"synchronized": "no"}, "synchronized.*'no'.*false"),
        ("resnet18", {"width": "8"}, "width.*'8'"),
        ("resnet", {"depth": 7}, "10, 18"),
    ],
)
def test_options_that_cannot_be(model: str, options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words) as caught:
        build_model(choose(model, **options), (8, 8, 3), 3, NumpyOps())
    assert caught.value.where.startswith("model.") and caught.value.remedy


@pytest.mark.parametrize(
    "options", [{"hidden": []}, {"hidden": (3, 4)}, {"size": ""}, {"hidden": [3], "size": "real"}]
)
def test_options_that_can(options: dict[str, Any]) -> None:
    assert build_model(choose("mlp", **options), (8,), 3, NumpyOps()).output_shape == (3,)


def test_the_label_is_no_feature() -> None:
    with raises(DataError, setting="data.label", column="y"):
        spec((3,), "mlp", feature="y")


def targets(shape: tuple[int, ...], target: tuple[int, ...], dtype: str = "float32") -> Manifest:
    """A data set for a regression."""
    fields = {"x": Field("float32", shape, "feature"), "y": Field(dtype, target, "label")}
    return new_manifest("shards", fields, (Shard("a.h5", 10, 1, "0" * 64),))


@pytest.mark.parametrize(
    ("model", "shape", "target", "output"),
    [
        ("mlp", (6,), (), (1,)),
        ("mlp", (6,), (3,), (3,)),
        ("mlp", (6,), (4, 2), (8,)),  # a field as one vector
        ("unet", (16, 16, 2), (16, 16, 3), (16, 16, 3)),
        ("unet", (16, 16), (16, 16), (16, 16, 1)),
        ("fno", (32, 2), (32, 1), (32, 1)),
        ("fno", (32, 2), (32,), (32, 1)),
        ("cnn", (16, 16), (2,), (2,)),
    ],
)
def test_outputs_have_the_shape_of_real_targets(
    model: str, shape: tuple[int, ...], target: tuple[int, ...], output: tuple[int, ...]
) -> None:
    layout = "series" if model == "fno" else "auto"
    found = choose_task(targets(shape, target), config(model, "mse", layout=layout)).spec
    assert found.target.classes is None and found.target.shape == target
    built = build_for_data(choose(model, size="tiny"), task(found), NumpyOps())
    assert built.output_shape == output
    raw = np.arange(2 * math.prod(target), dtype=np.float64).reshape(2, *target)
    given = Inputs(task(found), built).targets({"y": raw})
    assert given.shape == (2, *target) and given.dtype == np.float32
    np.testing.assert_array_equal(given.reshape(raw.shape), raw)


def test_outputs_that_cannot_have_the_shape_of_the_targets_are_refused() -> None:
    found = choose_task(targets((16, 16), (5, 7)), config("unet", "mse")).spec
    with pytest.raises(ConfigError, match=r"outputs.*'y'.*\(5, 7") as caught:
        build_for_data(choose("unet", size="tiny"), task(found), NumpyOps())
    assert caught.value.remedy


@pytest.mark.parametrize(
    ("loss", "dtype", "words"),
    [
        ("cross_entropy", "float32", "float32.*classes"),
        ("mse", "int64", "regression.*int64"),
        ("bce", "uint8", "uint8"),
    ],
)
def test_a_loss_that_does_not_fit_the_labels_is_refused(loss: str, dtype: str, words: str) -> None:
    with pytest.raises(MpidlError, match=words) as caught:
        choose_task(targets((6,), (), dtype), config("mlp", loss))
    assert "task.name" in caught.value.remedy


def test_other_data_for_a_regression_are_refused() -> None:
    found = choose_task(targets((6,), (3,)), config("mlp", "huber")).spec
    checked = task(found)
    checked.check(targets((6,), (3,), "float64"), "other")
    for other in (targets((6,), (2,)), targets((6,), (3,), "int64"), manifest((6,))):
        with pytest.raises(DataError, match=r"'y'.*real"):
            checked.check(other, "other")


def test_a_table_with_other_words_is_refused_with_their_names() -> None:
    statistics = Statistics.with_checksum(0.0, 1.0)
    columns = ("soil=clay", "soil=sand", "wet")
    held = manifest((3,), statistics=statistics, columns=columns)
    checked = task(choose_task(held, config("mlp")).spec)
    with pytest.raises(DataError, match="soil=sand") as caught:
        checked.check(manifest((2,), statistics=statistics, columns=columns[::2]), "other")
    assert "--like" in caught.value.remedy


def test_tokens_beyond_the_vocabulary_are_found_before_the_first_step() -> None:
    tokens = manifest((9,), extent=(0.0, 700.0)).fields["x"]
    fields = {"x": replace(tokens, dtype="uint16")}
    found = new_manifest("shards", fields, (Shard("a.h5", 10, 1, "0" * 64),))
    tree = {"data": {"train": "data"}, "model": {"name": "gpt"}}
    for vocabulary in (700, 701):
        task = {"name": "language_model", "vocabulary": vocabulary}
        chosen = build_config(tree | {"task": task}, "test")
        if vocabulary > 700:
            assert choose_task(found, chosen).output_sizes == [701]
            continue
        with pytest.raises(DataError, match=r"'x'.*tokens.* 700\b") as caught:
            choose_task(found, chosen)
        assert "task.vocabulary" in caught.value.remedy


def test_classes_without_a_sample_are_named() -> None:
    label = Field("int64", (), "label", 4, ("ant", "bee", "cat", "dog"), absent=(1, 3))
    fields = manifest((9,)).fields | {"y": label}
    notes: list[str] = []
    found = new_manifest("shards", fields, (Shard("a.h5", 10, 1, "0" * 64),))
    with route_notes(notes.append):
        choose_task(found, config("mlp"))
    assert len(notes) == 1 and "1 (bee), 3 (dog)" in notes[0] and "'y'" in notes[0]


@pytest.mark.parametrize("channels", [1, 2])
@pytest.mark.parametrize(("dtype", "error"), [("float64", 1e-6), ("float32", 0.03)])
@pytest.mark.parametrize("precision", ["float32", "float16"])
def test_coordinates_far_from_zero_keep_their_digits(
    channels: int, dtype: str, error: float, precision: str
) -> None:
    mean, std = 5.4e6, 10.0
    wanted = np.linspace(-2, 2, 50).reshape(25, 2)
    raw = (wanted * std + mean).astype(dtype)
    out = np.empty(raw.shape, precision)
    Scale((mean,) * channels, (std,) * channels, NumpyOps(1)).apply(raw, out)
    np.testing.assert_allclose(out, wanted, atol=max(error, np.finfo(precision).eps))
