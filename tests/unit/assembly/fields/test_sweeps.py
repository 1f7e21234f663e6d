"""Named axes in any number, and numbers beside fields, from `init` to predictions."""

import tomllib
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy as np
import pytest

import mpidl
from mpidl import nn, optim
from mpidl.cli.main import main
from mpidl.config.suggest.fields import view_fields
from mpidl.data import ShardWriter
from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Field
from mpidl.data.schema.grid import FieldGrid, GridAxis
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.sources.axes import SAID
from mpidl.data.sources.grids.space import count_space, is_unstructured, name_space
from mpidl.errors import ConfigError, DataError, ShapeError
from mpidl.task.constants import find_common_space, find_constants
from tests.support.raising import raises

pytestmark = pytest.mark.ci

SPACE = ["x", "y", "z", "r", "theta", "lat", "lon", "i", "k", "x1", "x2", "span", "n"]
CHANNELS = ["variable", "component", "channels", "feature", "species"]
LOCAL = {"name": "fno", "width": 4, "depth": 1, "modes": 0, "stencil": 3, "coordinates": False}
TINY = "--set model.width=4 --set model.depth=1 --set train.epochs=1"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def command(line):
    assert main(line.split()) == 0


def write(folder, axes, labels="v", missing=False, **arrays):
    with ShardWriter(folder, labels=labels, missing=missing) as writer:
        writer.describe(axes=axes if isinstance(axes, dict) else dict.fromkeys("uv", axes))
        writer.append(**arrays)
    return folder


def fit(folder, **settings):
    return mpidl.fit(folder, epochs=1, verbose=False, **settings)


def draw(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=(8, *shape))


def assert_derivative(model, inputs, name):
    step = 1e-4 * draw(*inputs[name].shape[1:], seed=5)
    upper, lower = (model(inputs | {name: inputs[name] + sign * step}) for sign in (1, -1))
    gradient = model.gradient(inputs)[name]
    assert gradient.shape == step.shape
    np.testing.assert_allclose((gradient * step).sum(), (upper - lower).sum() / 2, rtol=1e-4)


@pytest.mark.core
@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("variable x z", "channel y x"),
        ("x y component", "x y channel"),
        ("variable depth", "channel x"),
        ("r height variable", "y x channel"),
        ("level lat lon variable", "channel y x channel"),
        ("member lat lon", "channel y x"),
        ("cell level", "x channel"),
        ("time x y z", "time other y x"),
        ("variable time", "channel time"),
        ("r", "x"),
        ("uvw x y", "channel x y"),
        ("gene", ""),
        ("time station", ""),
        ("depth r", "channel x"),
        ("depth x", "y x"),
        ("station_id level", "x channel"),
        ("station r", "y x"),
        ("dim_0 r", "y x"),
        ("SPAN r", "y x"),
        ("variable span", "channel x"),
        ("variable span, span r", "channel x, y x"),
        ("variable span, span", "channel x, x"),
        ("variable r z, z r", "channel y x, x y"),
        ("x y z, z lat lon", "other y x, x y other"),
        ("r z, r theta phi", "y x, other y x"),
        ("gene, r z, time wind, a b", "channel, y x, time channel, "),
        ("A B, A B", "y x, y x"),
        ("A B, A C", ", "),
        ("A b, A b", ", "),
        ("A, A", ", "),
        ("cell level variable", "x channel channel"),
        ("y x level", "y x channel"),
        ("x y member", "x y channel"),
        ("x y SPAN", "other y x"),
        ("level x y", "channel x y"),
        ("x y, lat lon", "x y, y x"),
        ("x z, z lon", "y x, x y"),
        ("variable, variable A B, A C", "channel, channel y x, y x"),
        ("A B, A B, c", "y x, y x, channel"),
        ("STATION B, STATION B", ", "),
    ],
)
def test_the_meanings_of_names(names, expected):
    """Commas separate fields. An axis has 8 points if its name is in capitals, and otherwise 3."""
    axes = {f"u{index}": field.split() for index, field in enumerate(names.split(", "))}
    arrays = {key: draw(*(8 if name.isupper() else 3 for name in axes[key])) for key in axes}
    manifest = load_manifest(write("data", axes, (), **arrays))
    named = name_space(manifest, manifest.fields)
    meanings = (" ".join(named[key].axis_names if key in named else ()) for key in axes)
    assert ", ".join(meanings) == expected


@pytest.mark.core
@pytest.mark.parametrize(
    ("names", "label", "shape", "space", "layout", "follows_names"),
    [
        ("variable r z", "field", (3, 4, 2), "grid", None, True),
        ("variable r z", "mask", (3, 4, 2), "grid", None, True),
        ("r z variable", "field", (2, 3, 4), "grid", None, True),
        ("variable y x", "field", (3, 4, 2), "grid", None, True),
        ("y x variable", "field", (2, 3, 4), "grid", None, False),
        ("y x", "field", (2, 3), "grid", None, False),
        ("x y z", "field", (2, 3, 4, 1), "grid", None, True),
        ("variable node", "field", (3, 2), "points", "series", True),
        ("variable time", "field", (3, 2), None, "series", True),
        ("variable r z", "rollout", (2, 3, 4), "grid", None, False),
    ],
)
def test_init_sees_the_shapes_that_the_model_gets(
    names, label, shape, space, layout, follows_names
):
    axes = names.split()
    u = draw(*range(2, 2 + len(axes)))
    v, label_axes = (1 * (u[:, 0] > 0), axes[1:]) if label == "mask" else (u, axes)
    manifest = load_manifest(write("data", {"u": axes, "v": label_axes}, u=u, nu=draw(5), v=v))
    features = {name: manifest.fields[name] for name in ("u", "nu")}
    labels = {} if label == "rollout" else {"v": manifest.fields["v"]}
    named = name_space(manifest, features | labels)
    for joins in (False, True):
        view = view_fields(manifest, features, labels, named, joins=joins, task=label)
        assert view.features["u"].shape == shape and view[3:] == (space, layout, follows_names)
        assert not labels or view.labels["v"].shape == shape[: -1 if label == "mask" else None]
        assert view.constants == ("nu",) * bool(joins or space)
        assert sorted([*view.features, *view.constants]) == ["nu", "u"]


@pytest.mark.core
def test_only_numbers_and_short_vectors_become_constant_channels():
    def field(*shape, **facts):
        return Field("float32", shape, "feature", **facts)

    constants = {"number": field(), "vector": field(256)}
    steps = {"steps": field(4, 3, axis_names=("time", "other"))}
    others = {"long": field(257), "line": field(9, axis_names=("x",)), "ids": field(3, classes=4)}
    steps["window"] = field(4, 3, reference={"frames": 4})
    others["ragged"] = field(3, ragged=(0,))
    assert find_constants(constants | steps | others | {"map": field(4, 3)}) == [*constants, *steps]
    assert find_constants(constants | steps) == [*constants]
    line = {"u": field(9, 2)}
    for gridded, constant, expected in [
        (line, field(3), (9,)),
        (line, field(9), ()),  # it may be a field too
        (line, field(9, axis_names=("channel",)), (9,)),
        (line, field(9, 1), ()),
        (line | {"w": field(8, 2)}, field(3), ()),
    ]:
        assert find_common_space(gridded, {"p": constant}, "series") == expected
    assert find_common_space(line, {}, "series") == ()


@pytest.mark.ci("1")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(18))
def test_names_and_the_place_of_channels_change_no_prediction(seed):
    rng = np.random.default_rng(seed)
    count = 1 + seed % 3
    shape = rng.integers(4, (90, 20, 7)[count - 1], count)
    sizes = 10 ** np.r_[-4, 4, rng.uniform(-4, 4, rng.integers(2))]
    u = (draw(*shape, len(sizes), seed=seed) + 20) * sizes
    v = np.roll(u, 1, axis=1)
    parameters = {f"p{n}": rng.random(8) * 1e-6**n for n in range(1 + seed % 2)}
    predictions = []
    for folder, place in zip("ab", rng.permutation(count + 1), strict=False):
        names = rng.permutation(SPACE)[:count].tolist()
        names.insert(place, str(rng.choice(CHANNELS)))
        inputs = parameters | {"u": np.moveaxis(u, -1, place + 1)}
        write(folder, names, **inputs, v=np.moveaxis(v, -1, place + 1))
        if seed % 2:
            values = fit(folder).predict(inputs)
        else:
            command(f"init {folder} --overwrite")
            command(f"train run.toml {TINY}")
            values = mpidl.load_model(f"runs/{folder}")(inputs)
        predictions.append(np.moveaxis(values, place + 1, -1) / sizes)
    np.testing.assert_allclose(*predictions, atol=2e-3)
    assert abs(predictions[0] - 20).reshape(-1, len(sizes)).mean(axis=0).max() < 10


@pytest.mark.slow
def test_a_label_in_another_order_is_matched_by_name():
    u = draw(2, 5, 5)
    names = ("variable", "r", "z")
    plain = fit(write("a", names, u=u, v=2 * u)).predict(u)
    turned = write("b", {"u": names, "v": names[::-1]}, u=u, v=2 * u.transpose(0, 3, 2, 1))
    np.testing.assert_allclose(fit(turned).predict(u).transpose(0, 3, 2, 1), plain, atol=1e-4)


@pytest.mark.parametrize(
    ("names", "label", "model"),
    [
        ("x", "field", "fno"),
        ("x y z", "field", "fno"),
        ("a b c", "field", "fno"),
        ("variable r z", "mask", "unet"),
        ("variable x y z", "mask", "fno"),
        ("variable node", "field", "mlp"),
        ("station variable", "class", "mlp"),
        ("time nCells level", "number", "mlp"),
        ("variable x z", "number", "cnn"),
        ("variable time", "class", "cnn1d"),
        ("variable a b c d", "field", "mlp"),
    ],
)
def test_init_chooses_convolutions_only_on_grids(names, label, model):
    axes = names.split()
    u = draw(*[2 if name == "variable" else 8 for name in axes])
    labels = {"field": u**2, "mask": 1 * (u[:, 0] > 0), "class": np.arange(8) % 2, "number": draw()}
    described = {"u": axes} | {"field": {"v": axes}, "mask": {"v": axes[1:]}}.get(label, {})
    command(f"init {write('data', described, u=u, nu=draw(), v=labels[label])}")
    assert tomllib.loads(Path("run.toml").read_text())["model"]["name"] == model


def test_constant_channels_equal_repeated_fields():
    u, nu, wind = draw(2, 5, 6), 1e-3 * draw(seed=1), draw(3, seed=2) * [1, 10, 100]
    inputs = {"nu": nu, "u": u, "wind": wind}
    settings = {
        "model": LOCAL | {"pad_mode": "circular"},
        "train": {"precision": "float64"},
        "data": {"feature": list(inputs)},
    }
    axes = dict.fromkeys("uv", ("variable", "x", "z"))
    run = fit(write("a", axes, **inputs, v=u**2), output="run", **settings)
    ones = np.ones((5, 6))
    whole = {"nu": nu[:, None, None] * ones, "u": u, "wind": wind[..., None, None] * ones}
    axes |= {"nu": ("x", "z"), "wind": ("component", "x", "z")}
    expected = fit(write("b", axes, **whole, v=u**2), **settings).predict(whole)
    model = mpidl.load_model("run")
    for predict in (run.predict, model):
        doubled = predict(inputs | {"u": np.tile(u, 2)})
        np.testing.assert_allclose(doubled, np.tile(expected, 2), atol=1e-4)
        np.testing.assert_allclose(predict(inputs), expected, atol=1e-4)
    assert_derivative(model, inputs, "wind")
    assert model({name: array[:0] for name, array in inputs.items()}).shape == (0, 2, 5, 6)


@pytest.mark.slow
def test_constants_in_patches_tiles_and_exports():
    inputs = {"nu": draw(), "u": draw(12, 10, 2)}
    write("data", {}, **inputs, v=inputs["u"] ** 2)
    settings = {"data": {"feature": ["nu", "u"]}, "augment": {"patch": {"size": [6, 6]}}}
    expected = fit("data", output="run", model=LOCAL, **settings).predict(inputs)
    command("predict run data --tile 6,6:1 --out tiles.h5")
    with h5py.File("tiles.h5") as file:
        np.testing.assert_allclose(file["value"], expected, atol=1e-4)
    command("export run model.onnx")  # which compares its outputs with the model's


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(9,), (2, 9), (4, 5, 6), (2, 4, 5, 6)])
@pytest.mark.parametrize("is_rollout", [False, True])
def test_parameters_in_forecasts(shape, is_rollout):
    names = ["variable"] * (shape[0] == 2) + ["z", "r", "phi"][: len(shape) - (shape[0] == 2)]
    for task in range(2):
        parameters = {"nu": np.full(8, task + 1.0), "wind": np.full((8, 2), [task, -task], float)}
        write(f"task{task}", {"u": names}, (), u=draw(*shape, seed=task), **parameters)
    roles = "" if is_rollout else "--feature u --feature nu --feature wind --label u --ahead 1"
    command(f"index task0 task1 {roles} --frames 3 --out data")
    command("init data")
    command(f"train run.toml {TINY} --set train.precision=float64")
    command("predict runs/data data --out p.nc" + " --output forecast:2" * (not is_rollout))
    model = mpidl.load_model("runs/data")
    assert model.model.input_shape[:-1] == shape[shape[0] == 2 :]
    inputs = {"u" if is_rollout else "u_past": draw(3, *shape), "nu": draw(3), "wind": draw(3, 2)}
    assert_derivative(model, inputs, "nu")


def build(layer, shape):
    model = nn.Model([layer], shape, mpidl.create_ops("numpy"), dtype=np.float64)
    model.parameters.initialize(0)
    return model


@pytest.mark.core
def test_normalization_repeats_numbers_and_vectors():
    inputs = {"nu": 5 + draw(), "u": draw(7), "wind": draw(2) * [1, 100]}
    model = build(nn.Conv1D(1, 3), (7, 4))
    scales = {name: (x.mean(axis=0), x.std(axis=0)) for name, x in inputs.items()}
    scales["u"] = inputs["u"].mean(), inputs["u"].std()
    nu, u, wind = ((inputs[name] - mean) / std for name, (mean, std) in scales.items())
    expected = np.stack(np.broadcast_arrays(nu[:, None], u, wind[:, :1], wind[:, 1:]), axis=-1)
    for scaling in (
        mpidl.Normalization.from_dataset(model, write("data", {}, **inputs, v=draw(7))),
        mpidl.Normalization(model, scales, constants=["nu", "wind"]),
    ):
        np.testing.assert_allclose(scaling.inputs(inputs), expected, atol=1e-6)
        mpidl.save_model("model.h5", model, scaling)
        assert_derivative(mpidl.load_model("model.h5"), inputs | {"u": draw(9)}, "nu")
    with raises(ConfigError, option="constants"):
        mpidl.Normalization(model, scales, constants="mu")


@pytest.mark.core
def test_a_loop_skips_masked_targets(capsys):
    x, v = draw(2), draw(8, seed=1)
    np.fill_diagonal(v, np.nan)
    model = build(nn.Dense(8), (2,))
    loss = nn.MSELoss(model.ops)
    mpidl.Normalization.from_dataset(model, write("data", {}, missing=True, x=x, v=v))
    assert "12.5 % of 'v'" in capsys.readouterr().err
    scaling = mpidl.Normalization.from_dataset(model, "data", loss=loss)
    assert not capsys.readouterr().err
    outputs, backward = model.forward(scaling.inputs(x), train=True)
    result = loss(outputs, scaling.targets(v), 8)
    assert result.total / 8 == pytest.approx(np.nanmean((outputs - scaling.targets(v)) ** 2))
    backward(result.gradient)
    optim.Adam(model.parameters, model.ops).step(0.01)
    assert np.isfinite(model.parameters.values).all()


def test_channels_may_come_first_in_any_field_and_after_another_grid():
    inputs = {"u": draw(5, 6, 2), "w": draw(5, 6, 3, seed=1)}
    write("data", {}, **inputs, v=inputs["u"] ** 2)
    run = fit("data", model=LOCAL, data={"feature": list(inputs)})
    expected = run.predict(inputs)
    for name in inputs:
        run.predict({key: np.tile(array, (2, 1)) for key, array in inputs.items()})
        turned = inputs | {name: np.moveaxis(inputs[name], -1, 1)}
        np.testing.assert_array_equal(run.predict(turned), expected)


def test_complex_and_unusual_inputs():
    u = draw(6) + 1j * draw(6, seed=1)
    parts = np.stack([u.real, u.imag], axis=-1)
    run = fit(write("data", ("x",), u=u, v=abs(u)), output="run", model=LOCAL)
    model = mpidl.load_model("run")
    np.testing.assert_array_equal(model(u), model(parts))
    np.testing.assert_array_equal(run.predict(u), run.predict(parts))
    np.testing.assert_allclose(model.gradient(u), model.gradient(parts) @ [1, 1j])
    unequal = [parts[0], parts[1, :4]]
    with raises(ShapeError, match="one shape"):
        model(unequal)
    with raises(DataError, match="one shape"):
        run.predict(unequal)
    with raises(DataError, match="one shape"):
        write("other", {}, u=unequal, v=[1.0, 2.0])
    with raises(DataError, match="complex"):
        model(parts + 0j)
    with raises(ConfigError, match="got a tuple"):
        fit("data", validation=(u, u))


def describe(fields, dimensions, declared=()):
    """Return a manifest, given the names of the last axes of some fields."""
    grids = {}
    for key, names in dimensions.items():
        sizes = fields[key].shape[-len(names.split()) :]
        grids[key] = FieldGrid(tuple(map(GridAxis, names.split(), sizes)))
    plan = SimpleNamespace(array=lambda name: SimpleNamespace(why=SAID * (name in declared)))
    return SimpleNamespace(fields=fields, grids=SimpleNamespace(fields=grids), plan=plan)


@pytest.mark.core
def test_windows_declared_axes_and_fields_without_names():
    def field(*shape, role="feature", **facts):
        return Field("float32", shape, role, **facts)

    said = "other", "y", "x"
    cases = {
        "first": (field(4, 5, axis_names=("y", "x")), "", ("y", "x")),
        "turned": (field(5, 4, axis_names=("x", "y")), "", ("x", "y")),
        "window": (field(2, 4, axis_names=("time", "other")), "r", ("time", "x")),
        "said": (field(3, 4, 5, axis_names=said), "variable a b", said),
        "past": (field(3, 4, 5, axis_names=said, reference={PAST: "said"}), "uvw a b", said),
        "mask": (field(4, role="label", classes=2), "r", ("x",)),
        "tokens": (field(4, classes=2), "r", None),
        "ragged": (field(4, ragged=(0,)), "r", None),
        "unnamed": (field(4), "", None),
        "members": (field(3, 4, 5, axis_names=said), "member y x", ("channel", "y", "x")),
    }
    fields = {key: case[0] for key, case in cases.items()}
    manifest = describe(fields, {key: case[1] for key, case in cases.items() if case[1]}, ["said"])
    named = {key: each.axis_names for key, each in name_space(manifest, fields).items()}
    assert named == {key: case[2] for key, case in cases.items() if case[2]}
    assert not (is_unstructured(manifest, "members") or count_space(fields["unnamed"]))


@pytest.mark.core
@pytest.mark.parametrize(
    ("second", "names", "task", "shape", "layout", "constants"),
    [
        ((2, 5), "variable r", "regression", (5, 2), "series", ("nu",)),
        ((2, 6), "variable r", "regression", (5, 2), "series", ()),  # no common grid
        ((4, 5), "r z", "regression", (5, 2), "series", ()),
        ((4, 5), "", "regression", (2, 5), None, ()),  # an image must not become a series
        ((2, 5), "variable r", "autoencoder", (2, 5), None, ()),
    ],
)
def test_a_line_beside_another_field(second, names, task, shape, layout, constants):
    shapes = {"u": (2, 5), "w": second, "nu": ()}
    features = {key: Field("float32", each, "feature") for key, each in shapes.items()}
    labels = {"v": Field("float32", (), "label")} if task == "regression" else {}
    manifest = describe(features | labels, {"u": "variable r"} | ({"w": names} if names else {}))
    named = name_space(manifest, manifest.fields)
    view = view_fields(manifest, features, labels, named, joins=False, task=task)
    assert (view.features["u"].shape, view.layout, view.constants) == (shape, layout, constants)
    assert not view_fields(manifest, features, {}, {}, joins=True, task="rollout").constants
