"""A model keeps the options with which its weights were trained."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import asdict

from mpidl import checkpoint as ckpt
from mpidl.base.log import route_messages
from mpidl.config import Config, load_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.inference.predict import Predictor
from mpidl.models.weights.formats import OwnFormat
from mpidl.train.state.kept_choices import follow_checkpoint
from mpidl.train.trainer import Trainer

pytestmark = pytest.mark.ci

TOML = """
data = {{ train = "{folder}/data", layout = "series" }}
model = {{ name = "fno", width = 4, modes = 2, depth = 1{more} }}
train = {{ epochs = 2, global_batch = 8, output = "{folder}/run", max_steps = {steps} }}
"""


@pytest.fixture
def folder(tmp_path: Path, context: Any) -> Path:
    x = np.random.default_rng(0).standard_normal((16, 8, 1)).astype("f4")
    source = Source(
        16, lambda low, high: {"x": x[low:high], "y": x[low:high] ** 2}, {"y": {"role": "label"}}
    )
    write_dataset(source, tmp_path / "data", WriteOptions(1), context, lambda count: None)
    return tmp_path


def read(folder: Path, steps: int, more: str = "") -> Config:
    path = folder / "run.toml"
    path.write_text(TOML.format(folder=folder, steps=steps, more=more))
    return load_config(path)


def train(config: Config, context: Any, **how: Any) -> None:
    trainer = Trainer(config, context, observers=[])
    trainer.prepare(**how)
    trainer.run()
    trainer.close()


def test_a_resumed_run_keeps_the_options_of_its_model(folder: Path, context: Any) -> None:
    train(read(folder, 2, ", coordinates = false"), context)
    (saved,) = ckpt.list_checkpoints(folder / "run" / "checkpoints")
    assert Predictor(folder / "run", context).model.layers[0].kind == "conv1d"
    said: list[str] = []
    with route_messages(said.append):
        config = follow_checkpoint(read(folder, 4), context, resumes=True)
    assert not asdict(config.model.options)["coordinates"]
    assert "model.coordinates = false" in said[0]
    train(config, context, resume=True)
    with route_messages(said.append):
        assert follow_checkpoint(read(folder, 4), context) == read(folder, 4)
    from_weights = read(folder, 4, f', weights = "{saved}"')
    with route_messages(said.append):
        assert not asdict(follow_checkpoint(from_weights, context).model.options)["coordinates"]


def test_a_weights_file_that_omits_an_option_means_the_model_without_it() -> None:
    omitted = OwnFormat.model({}, {"model": '{"name": "fno"}'})
    given = OwnFormat.model({}, {"model": '{"name": "fno", "coordinates": true}'})
    assert (omitted["coordinates"], given["coordinates"]) == (False, True)


def test_parts_of_samples_have_no_coordinates(folder: Path) -> None:
    with_parts = TOML + "augment.patch.size = [4]"
    (folder / "run.toml").write_text(with_parts.format(folder=folder, steps=1, more=""))
    assert not asdict(load_config(folder / "run.toml").model.options)["coordinates"]
    assert asdict(read(folder, 1).model.options)["coordinates"]
