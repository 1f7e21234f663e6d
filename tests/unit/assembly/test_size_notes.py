"""A limit or a failure that omits a scaling or a check gets a message, and only then."""

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.adapter.verify.compare import Probe, find_mismatch
from mpidl.assembly import chat_template, size_notes
from mpidl.assembly.baselines import fitting, timeline
from mpidl.assembly.fields import levels
from mpidl.assembly.handbuilt import metadata
from mpidl.assembly.history import copies
from mpidl.assembly.transforms import skip
from mpidl.base.log import route_messages
from mpidl.data.sources.grids import reading
from mpidl.importers.records import table
from mpidl.train import history
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
    write_weather,
)

pytestmark = pytest.mark.ci


def draw(*shape):
    return np.random.default_rng(len(shape)).normal(size=(24, *shape)).astype("f4")


def fail(*args, **options):
    raise RuntimeError("broken")


@pytest.mark.core
@pytest.mark.parametrize("excess", [0, 1])
def test_wide_vectors(excess):
    shard_arrays({"x": draw(4096 + excess), "y": draw()}, 16)
    lines = train()[1]
    assert lines.count("share one mean") == lines.count("target leakage, nor") == excess


@pytest.mark.parametrize("excess", [0, 1])
@pytest.mark.parametrize(("most", "message"), [(512, "share one mean"), (15, "the mean of all")])
def test_wide_series(most, message, excess):
    x = draw(2, most + excess)
    x[0, 0, 0] = np.nan
    shard_arrays({"x": x, "y": draw()}, 16, "--missing mean")
    assert train(data={"layout": "series"})[1].count(message) == excess
    assert message not in train(data={"layout": "image"})[1]


@pytest.mark.parametrize("excess", [0, 1])
def test_many_levels_and_copies_with_large_labels(excess):
    arrays = {"x": np.tile(draw(3), (2, 1)), "y": np.tile(draw(256 + excess), (2, 1))}
    shard_arrays(arrays, 24, "--axes y=sample,channel")
    lines = train()[1]
    assert lines.count("pools their errors") == excess and "also in the training data" in lines


@pytest.mark.parametrize(
    ("module", "name", "needed", "message"),
    [
        (size_notes, "MAX_STORED_COORDINATE", 12, "coordinate 'lon'"),
        (copies, "MAX_BYTES", 16 * 2 * 4 * 360, "too large to search"),
        (timeline, "MAX_SAMPLES", 23, "are not read"),
        (fitting, "MAX_VALUES", 16 * 360, "seasonal mean requires"),
        (levels, "MAX_VALUES", 23 * 720, "is estimated from"),
    ],
)
def test_limits_of_a_forecast(monkeypatch, module, name, needed, message):
    for seed, split in enumerate(("train", "validation")):
        write_weather(f"{split}.nc", np.random.default_rng(seed), has_land=False)
        command(f"index {split}.nc --feature t --label t --frames 1 --ahead 1 --out data/{split}")
    for limit in (needed, needed - 1):
        monkeypatch.setattr(module, name, limit)
        assert train(data={"exact_levels": False})[1].count(message) == needed - limit


def test_init_explains_why_it_does_not_predict_the_change(monkeypatch):
    np.savetxt("series.csv", draw(2), delimiter=",", header="a,b", comments="")
    command("shard series.csv --label a --frames 3 --ahead 1 --out data")
    for limit in (6, 5):
        monkeypatch.setattr(skip, "MAX_WINDOW_VALUES", limit)
        command("init data --overwrite")
        assert ("such large samples" in Path("run.toml").read_text()) == (limit == 5)


@pytest.mark.core
@pytest.mark.parametrize(("dtype", "most"), [("f4", 1 << 24), ("S4", 1 << 20)])
def test_large_coordinates(capsys, dtype, most):
    reading._note_large_coordinate.cache_clear()
    for size in (most, most + 1):
        reading._is_usable(np.broadcast_to(np.zeros(1, dtype), size), is_dimension=False)
        assert ("not aligned" in capsys.readouterr().err) == (size > most)


def test_records_with_many_keys(monkeypatch, capsys):
    rows = [{"text": "a", "x": 0.5}, {"text": "b", "x": 1.5, "late": 2}]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    for limit in (2, 1):
        monkeypatch.setattr(table, "MAX_COLUMNS", limit)
        command(f"shard rows.jsonl --text text --feature x --out data{limit}")
        assert ("are ignored: 'late'" in capsys.readouterr().err) == (limit == 1)


def test_ranges_that_cannot_be_measured(monkeypatch):
    shard_arrays({"x": draw(3), "y": draw()}, 16)
    assert "will not check" not in train()[1]
    monkeypatch.setattr(history, "measure_ranges", fail)
    assert "will not check" in train()[1]


@pytest.mark.core
def test_a_failing_chat_template():
    for apply in (lambda *_, **__: "", fail):
        lines = []
        with route_messages(lines.append):
            chat_template._find_turn_separator(SimpleNamespace(apply_chat_template=apply))
        assert len(lines) == (apply is fail)


@pytest.mark.core
def test_a_verification_without_its_main_batch(capsys):
    probes = [Probe("valid", {"x": np.ones(2)}), Probe("invalid", {})]
    for order in (1, -1):
        assert not find_mismatch(lambda batch: batch["x"], lambda _: np.ones(2), probes[::order])
        assert ("omits invalid" in capsys.readouterr().err) == (order < 0)


MODULES = """
import torch

class Step(torch.nn.Linear):
    def __init__(self, fails: bool):
        super().__init__(3, 1)
        self.fails = fails

    def validation_step(self, batch):
        return self(batch["x"]).square().mean()

    def training_step(self, batch):
        assert self.training or not self.fails
        return self.validation_step(batch)

class Net(torch.nn.Linear):
    def __init__(self, fails: bool):
        super().__init__(3, 1)
        self.fails = fails

    def forward(self, x):
        return super().forward(torch.func.grad(lambda v: v.sin().sum())(x) if self.fails else x)
"""


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(("name", "message"), [("Step", "cannot check"), ("Net", "instrumented")])
def test_a_module_that_cannot_be_probed(name, message, fails):
    pytest.importorskip("torch")
    Path("net.py").write_text(MODULES)
    shard_arrays({"x": draw(3), "y": draw()}, 16)
    model = {"name": f"net.py:{name}", "fails": fails}
    assert train(model=model, train={"micro_batches": 2})[1].count(message) == fails


class Shifted(nn.Identity):
    pass


def test_a_layer_whose_source_cannot_be_saved(monkeypatch, capsys):
    model = nn.Model([nn.Dense(2), Shifted()], (3,), mpidl.create_ops("numpy"))
    mpidl.save_model("first.h5", model)
    assert "is not saved" not in capsys.readouterr().err
    monkeypatch.setattr(metadata, "_copy_source", fail)
    mpidl.save_model("second.h5", model)
    assert "is not saved" in capsys.readouterr().err
