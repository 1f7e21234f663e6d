"""Checkpoints of runs with a custom dataset, a custom step or frozen 16-bit weights."""

import json
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.base.usercode.construction import constructing
from mpidl.config.load import WRITER
from mpidl.data import ShardWriter
from mpidl.errors import ConfigError, DataError, FrozenWeightsError
from mpidl.train.state.position import Position
from mpidl.train.state.saver import Saver
from tests.support.raising import raises
from tests.support.training.saved_run import FOLDER, prepared, read_meta, train
from tests.support.training.saved_run import original as original
from tests.support.training.saved_run import saved as saved

torch = pytest.importorskip("torch")

SAMPLES = """
import os
import numpy as np

def make(size=16, unused=0):
    scale = int(os.environ["SAMPLE_SCALE"])
    return [(np.float32([index * scale, 1, 2]), index % 3) for index in range(size)]
"""
HELD_OUT = """
import os
import numpy as np

def make():
    shift = int(os.environ["HELD_OUT_SHIFT"])
    return [(np.float32([index + shift, 3, 4]), index % 3) for index in range(8)]
"""
NET = """
from pathlib import Path
import torch

class Net(torch.nn.Module):
    def __init__(self, start=0.0):
        super().__init__()
        self.base = torch.nn.Linear(3, 3).bfloat16().requires_grad_(False)
        self.other = torch.nn.Linear(3, 3).bfloat16()
        self.shift = torch.nn.Parameter(torch.full([3], start))
        self.scale = float(Path("scale.txt").read_text())
        self.calls = 0

    def training_step(self, batch):
        self.calls += 1
        weights = self.base.weight.float() + self.other.weight.float()
        return (batch["x"] @ weights + self.shift * self.scale).square().mean()
"""
STEP = "data={train='other'} task={} optim={} model={name='net.py:Net'} train.max_steps=1"


@pytest.fixture(autouse=True)
def _code(saved):
    for name, text in {"samples.py": SAMPLES, "net.py": NET, "scale.txt": "1"}.items():
        Path(name).write_text(text)


def test_changes_of_a_custom_dataset_are_reported_or_refused(monkeypatch):
    settings = "data={train='samples.py:make',mean=0.0,std=1.0} optim={} train.max_steps=1"
    monkeypatch.setenv("SAMPLE_SCALE", "1")
    train(settings, overwrite=True)
    assert json.loads(Path("run/config.json").read_text())[WRITER]["samples"] == 16
    with raises(ConfigError, "17", setting="data.train"):
        train(f"{settings} data.train_args.size=17")
    for change, scale in [
        ("data.train_args.unused=1", "1"),
        ("checkpoint.accept_changes=true", "2"),
    ]:
        monkeypatch.setenv("SAMPLE_SCALE", scale)
        with prepared(f"{settings} {change}") as trainer:
            assert ("the arguments" in trainer.said) == (scale == "1")
            assert ("samples differ" in trainer.said) == (scale == "2")
    train(f"{settings} privacy.clip=1 privacy.noise=1 privacy.sampling=shuffle", overwrite=True)
    assert not read_meta(1).sample_hashes


def test_other_validation_samples_restart_the_selection_of_the_best_model(monkeypatch):
    Path("held_out.py").write_text(HELD_OUT)
    settings = "data={train='samples.py:make',validation='held_out.py:make',mean=0.0,std=1.0}"
    monkeypatch.setenv("SAMPLE_SCALE", "1")
    monkeypatch.setenv("HELD_OUT_SHIFT", "0")
    train(f"{settings} train.epochs=1", overwrite=True)
    for shift in "01":
        monkeypatch.setenv("HELD_OUT_SHIFT", shift)
        with prepared(settings) as trainer:
            assert (trainer.position.best_score is None) == (shift == "1")


def test_changes_around_a_custom_step_are_reported_or_refused(capsys, monkeypatch):
    train(STEP, overwrite=True)
    with raises(ConfigError, setting="model.start"):
        train(f"{STEP} model.start=1.0")
    with raises(ConfigError, setting="model.frozen"):
        train(f"{STEP} model.frozen=['other']")
    Path("scale.txt").write_text("2")
    with raises(ConfigError, "scale.txt"):
        train(STEP)
    monkeypatch.setenv("MPIDL_ACCEPT_FILES", "1")
    with prepared(STEP) as trainer:
        assert "scale.txt" in capsys.readouterr().err and "has changed" not in trainer.said
    with ShardWriter("other", overwrite=True) as writer:
        writer.append(x=np.ones((21, 3), "f4"), y=np.arange(21) % 3)
    with raises(ConfigError, "21", setting="data.train"):
        train(STEP)


def test_frozen_16_bit_weights_come_from_their_own_file():
    with prepared(STEP, overwrite=True) as trainer:
        saver = trainer.saver
        weight = trainer.parts.model.layers[0].module.base.weight
        expected = weight.clone()
        for save in (saver.save_provisional, saver.save):
            (file,) = FOLDER.glob("frozen-*")
            file.unlink()  # as by a purge
            save(Position(1), 3, saver.state())
        assert file.exists()
        weight.data.zero_()
        saver.restore()
        assert torch.equal(weight, expected)
        trainer.parts.model.layers[0].module.base.weight = torch.nn.Parameter(weight + 1)
        with raises(FrozenWeightsError):
            trainer.take_snapshot()
    with constructing(conservative=True):  # converts them to float32, as earlier releases did
        train(f"{STEP} train.max_steps=2")
    with prepared(f"{STEP} train.max_steps=2") as trainer:
        assert read_meta(2).external is None and trainer.parts.model.parameters.external is None
        assert torch.equal(trainer.parts.model.layers[0].module.base.weight, expected.float())


@pytest.mark.parametrize(
    "layout", [{"conservative": True}, {"flat": {"other.weight", "other.bias"}}]
)
def test_a_resume_keeps_the_layout_of_the_frozen_weights(layout):
    settings = f"{STEP} model.frozen=['other']"
    with constructing(**layout), prepared(settings, overwrite=True) as first:
        first.run()
    with prepared(settings) as resumed:
        before, now = (trainer.parts.model.parameters for trainer in (first, resumed))
        np.testing.assert_array_equal(now.state, before.state)
        assert now.state.any() and bool(now.external) == ("flat" in layout)


def test_attributes_return_with_the_weights_and_after_a_failed_evaluation():
    with prepared(STEP, overwrite=True) as trainer:
        trainer.run()
        saver = trainer.saver
        module = trainer.parts.model.layers[0].module
        expected = module.calls
        seen = []
        with (
            raises(DataError),
            saver.saving_if_failed(Position(2), lambda: seen.append(module.calls)),
        ):
            module.calls += 5
            raise DataError("", agreed=True)
        for snapshot in (trainer.take_snapshot(), saver.select_replica(trainer.position, 3)[0]):
            module.calls += 5
            saver.load_weights([snapshot])
            seen.append(module.calls)
    assert seen == [expected] * 3 and expected


class Tokenizer:
    """Has the interface of Transformers, which takes many seconds to import."""

    chat_template = name_or_path = "base"

    def apply_chat_template(self, turns, **options):
        return "".join(f"{turn['content']}<end>" for turn in turns)

    def encode(self, text, **options):
        return text

    decode = encode


def test_a_checkpoint_records_its_base_and_whether_public_data_use_a_chat_template():
    Path("base").mkdir()
    Path("base/config.json").write_text("{}")
    library = SimpleNamespace(PretrainedConfig=Tokenizer, PreTrainedTokenizerBase=Tokenizer)
    with prepared(STEP, overwrite=True) as trainer, pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "transformers", library)
        trainer.parts.model.layers[0].module.tokenizer = Tokenizer()
        trainer.parts.feed.read_trial_batch = lambda: {"text": ["question<end>answer"]}
        for private, expected in [(None, True), (object(), None)]:
            parts = replace(trainer.parts, private=private)
            average = trainer.saver.stateful["average"]
            saver = Saver(trainer.config, trainer.context, parts, average, [])
            meta = saver.select_replica(trainer.position, 3)[0].meta
            assert list(meta.pretrained) == ["base"] and meta.uses_chat_template is expected
