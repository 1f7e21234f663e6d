"""A diverged run blocks no publication, and the messages show how to omit it."""

from pathlib import Path

import numpy as np
import pytest

from mpidl import Normalization, create_ops, nn
from mpidl.cli.main import main
from mpidl.data import Reader, ShardWriter
from mpidl.data.prepare.outliers import list_scale_warnings
from mpidl.data.schema.field import has_overflowed
from mpidl.errors import DataError
from tests.support.data.simulations import find_selections, read_dataset
from tests.support.raising import raises


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(peak, bad=(2,), column="run", commits=False, folder="flow", **options):
    """Write 8 runs of 5 samples. The `bad` runs end with `peak` in the smaller variable."""
    rng = np.random.default_rng(0)
    with ShardWriter(folder, labels="v", **options) as writer:
        writer.describe(axes=dict.fromkeys("uv", ("variable", "x")), others=column)
        for run in range(8):
            u, v = rng.normal(size=(2, 5, 2, 9)) * [[1e5], [1]]
            if run in bad:
                u[4, 1] = v[4, 1] = peak
            if options.get("missing"):
                u[:, :, 0] = np.nan
            writer.append({column: np.full(5, run / 9 if column == "nu" else run)}, u=u, v=v)
            if commits:
                writer.commit(run=run)


def list_warnings(folder):
    with Reader(folder) as reader:
        return "".join(list_scale_warnings(reader, ["u"]))


@pytest.mark.parametrize(
    "options",
    [{}, {"commits": True}, {"commits": True, "direct": True}, {"shared": True}, {"missing": True}],
)
def test_an_overflow_is_published_and_named(options, capsys, monkeypatch):
    monkeypatch.setattr("mpidl.data.writing.choice.DIRECT_BYTES", 1)
    write(-1.7e308, bad=(0, 5), **options)
    messages = capsys.readouterr().err
    manifest = read_dataset("flow")[1]
    assert manifest.samples == 40 and has_overflowed(manifest.fields["u"])
    assert "sample 4 reaches" in messages
    assert messages.count("warning: 'u'") == (2 if "commits" in options else 1)
    assert main(["index", "flow", "--out", "rest"]) != 0
    assert "--sel run=:-1,1:4,6:" in capsys.readouterr().err
    assert main(f"index flow {find_selections(messages)} --out rest".split()) == 0
    assert read_dataset("rest")[1].samples == 30 and not list_warnings("rest")


def test_the_next_job_publishes_what_an_earlier_release_has_hidden(capsys):
    write(1, commits=True)
    stale = Path("flow/manifest.json").read_bytes()
    write(1e200, commits=True, append=True)
    Path("flow/manifest.json").write_bytes(stale)
    capsys.readouterr()
    with ShardWriter("flow", append=True):
        pass
    assert read_dataset("flow")[1].samples == 80
    assert "sample 54 reaches" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("peak", "column", "view", "expected"),
    [
        (40, "run", "", ""),
        (100, "run", "", "--sel run=:1,3:"),
        (1e18, "seed", "", "--sel seed=:1,3:"),
        (1e18, "nu", "", "--isel sample=:14,15:"),
        (1e18, "nu", "--rows 7:", "--isel sample=:14,15:"),
        (1e18, "run", "--frames 2 --read run=series", "--sel run=:1,3:"),
        (1e18, "run", "--frames 2", "--sel run=:1,3:"),
        (1e18, "run", "good", "without flow;"),
    ],
)
def test_a_few_samples_determine_a_scale(peak, column, view, expected):
    write(peak, column=column)
    if view == "good":
        write(1, folder="good")
    if view:
        assert main(f"index flow {view} --out view".split()) == 0
    text = list_warnings("view" if view else "flow")
    assert expected in text and bool(text) == bool(expected)


def test_a_partial_search_is_stated(monkeypatch, capsys):
    write(1e18)
    monkeypatch.setattr("mpidl.data.prepare.outliers.SEARCH_BYTES", 1)
    assert "only 8 evenly spaced" in list_warnings("flow")
    monkeypatch.setattr("mpidl.data.prepare.outliers.MAX_SAMPLE_BYTES", 1)
    assert not list_warnings("flow") and "too large to be searched" in capsys.readouterr().err


@pytest.mark.ci
def test_init_and_training_name_the_field(capsys):
    write(1e200)
    Path("own.toml").write_text('data.train = "flow"\nmodel.name = "mlp"\ntrain.global_batch = 8')
    for line in "init flow", "train own.toml":
        capsys.readouterr()
        main(line.split())
        assert "flow has no statistics" in capsys.readouterr().err


@pytest.mark.ci
@pytest.mark.parametrize("split", ["train", "validation"])
def test_no_run_starts_on_a_field_without_statistics(split, capsys):
    write(1e200)
    write(1, folder="good")
    data = {"train": "good", split: "flow"}
    lines = [f'data.{key} = "{folder}"' for key, folder in data.items()]
    Path("own.toml").write_text("\n".join([*lines, 'model.name = "mlp"', "train.global_batch = 8"]))
    assert main(["train", "own.toml"]) == 1
    assert 'data.trust_fields = ["u", "v"]' in capsys.readouterr().err
    assert not list(Path().rglob("checkpoints/*"))


def test_a_loop_gets_no_normalization_without_statistics():
    write(1e200)
    model = nn.Model([nn.Dense(9)], (2, 9), create_ops("numpy"))
    with raises(DataError, column="u", match="no statistics"):
        Normalization.from_dataset(model, "flow")


def draw_sound_values(kind, rng):
    wide = 10 ** rng.uniform(-12, -3, 600)
    ignition = 1 / (1e-3 + np.linspace(-9, 9, 600) ** 2)
    levels = rng.normal(size=(40, 2, 9)) * [[1], [1e-9]]
    levels[7, 1] = 1e-4
    return {
        "decades": wide,
        "decades in a field": rng.lognormal(0, 4, (20, 2, 90)),
        "decades and a divergence": np.r_[wide, 1e25],
        "ignition": ignition,
        "rain": rng.pareto(0.8, 600),
        "growth": np.r_[rng.normal(size=600), 2.0 ** np.arange(30)],
        "0 or 293": np.r_[np.zeros(60), rng.normal(293, 0.1, 540)],
        "calm level": levels,
        "other variable": levels,
    }[kind]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("decades", ""),
        ("decades in a field", ""),
        ("0 or 293", ""),
        ("calm level", ""),
        ("ignition", "heavy tail"),
        ("rain", "heavy tail"),
        ("growth", "diverged"),
        ("decades and a divergence", "--isel sample=:600"),
        ("other variable", "sample 7 reaches 0.0001"),
    ],
)
def test_sound_values_are_not_taken_for_a_divergence(kind, expected):
    values = draw_sound_values(kind, np.random.default_rng(0))
    with ShardWriter("flow") as writer:
        if values.ndim > 1:
            units = {"u": "m/s"} if kind == "calm level" else {}
            writer.describe(axes={"u": ("channel", "x")}, units=units)
        writer.append(u=values)
    text = list_warnings("flow")
    assert expected in text and bool(text) == bool(expected) == ('data.log = ["u"]' in text)
    assert not ("heavy tail" in text and "omit" in text)


@pytest.mark.parametrize(
    ("layout", "options", "has_positions"),
    [
        ("rising", "--ahead 1", True),
        ("rising", "--ahead 3 --split 0.8,0.2", True),
        ("rising", "--ahead 2 --stride 3", True),
        ("falling", "--ahead 1", False),
        ("interleaved", "--ahead 1 --read site=series", False),
        ("trajectories", "--ahead 1", True),
        ("trajectories", "--ahead 1 --split 0.9,0.1", True),
    ],
)
def test_the_remedy_for_windows_omits_the_large_step(layout, options, has_positions):
    u, rows = np.random.default_rng(0).normal(size=400), np.arange(400)
    u[209] = 1e6
    if layout == "trajectories":
        with ShardWriter("flow") as writer:
            writer.append(u=u.reshape(20, 20, 1))
        source, label = "flow --axes sample,time,x", "u"
    else:
        times = {"rising": rows, "falling": -rows, "interleaved": rows // 2}[layout]
        sites = "ab" if layout == "interleaved" else "aa"
        lines = [f"{times[row]},{sites[row % 2]},{u[row]},{np.sin(row)}" for row in rows]
        Path("flow.csv").write_text("\n".join(["t,site,u,v", *lines]))
        source, label = "flow.csv --read t=time", "label"
    feature = "u" if label == "u" else "v"
    line = f"shard {source} --feature {feature} --label u --frames 4 {options}"
    split = "/train" if "--split" in options else ""
    assert main(f"{line} --out all".split()) == 0
    with Reader(f"all{split}") as reader:
        (text,) = list_scale_warnings(reader, [label])
    assert ("--isel sample" in text) == has_positions, text
    if has_positions:
        assert main(f"{line} {find_selections(text)} --out rest".split()) == 0
        assert all(values.max() < 10 for values in read_dataset(f"rest{split}")[0].values())


@pytest.mark.parametrize("frames", ["", "--frames 2"])
def test_a_selection_of_samples_counts_trajectories(frames):
    np.savez("flow", u=np.arange(30.0).repeat(20 * 4).reshape(30, 20, 4))
    line = f"shard flow.npz --axes sample,time,x {frames} --isel sample=1:2 --out second"
    assert main(line.split()) == 0
    assert (read_dataset("second")[0]["u"] == 1).all()
