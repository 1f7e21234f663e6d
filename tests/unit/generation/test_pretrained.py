"""A fine-tuned model keeps the context length and the end-of-text token of its weights."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file

from mpidl import checkpoint as ckpt
from mpidl.config import Config, load_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.errors import CheckpointError
from mpidl.generation import Engine, Request, Sampling
from mpidl.generation.engine import generate
from mpidl.generation.eos import model_eos_tokens
from mpidl.inference.export.safetensors_file import Safetensors
from mpidl.inference.predict import Predictor
from mpidl.models.weights import load_weights, read_settings
from mpidl.train.state.former_release import follow_checkpoint
from tests.unit.models.test_added import train
from tests.unit.models.weights.test_gpt2 import random_weights
from tests.unit.models.weights.test_safetensors import make

VOCABULARY, WINDOW, CONTEXT = 13, 8, 32
TOML = """
data = {{ train = "{folder}/data" }}
model = {{ weights = "{folder}/gpt2"{model} }}
optim = {{ name = "adam", lr = {lr}, schedule = "constant" }}
train = {{ epochs = 9, global_batch = 8, output = "{folder}/{run}", max_steps = {steps} }}
"""
AS_IN_0_3 = ", context = 0, eos_token_id = []"


@pytest.fixture
def folder(tmp_path: Path, context: Any, rng: np.random.Generator) -> Path:
    (tmp_path / "gpt2").mkdir()
    save_file(random_weights(rng, 8, VOCABULARY), tmp_path / "gpt2" / "model.safetensors")
    (tmp_path / "gpt2" / "config.json").write_text('{"n_head": 2, "eos_token_id": 5}')
    tokens = rng.integers(0, VOCABULARY, (16, WINDOW + 1))
    metadata: Any = {"tokens": {"role": "feature", "classes": VOCABULARY}}
    source = Source(16, lambda low, high: {"tokens": tokens[low:high]}, metadata)
    write_dataset(source, tmp_path / "data", WriteOptions(1), context, lambda count: None)
    return tmp_path


def configure(
    folder: Path, run: str = "run", steps: int = 4, lr: float = 0.01, model: str = ""
) -> Config:
    path = folder / "run.toml"
    path.write_text(TOML.format(folder=folder, run=run, steps=steps, lr=lr, model=model))
    return load_config(path)


def test_generation_uses_all_positions_of_the_weights(folder: Path, context: Any) -> None:
    train(configure(folder, lr=1e-12), context)
    reference = make("gpt", (CONTEXT,), VOCABULARY, width=8, depth=1, heads=2, tied=True)
    load_weights(reference, folder / "gpt2" / "model.safetensors")
    (folder / "gpt2").rename(folder / "gone")
    predictor = Predictor(folder / "run", context)
    assert Engine(predictor.model).length == CONTEXT
    assert model_eos_tokens(predictor.config.model) == (5,)
    requests = [Request(list(range(12)), 100, Sampling(temperature=9, seed=s)) for s in range(4)]
    assert generate(predictor.model, requests) == generate(reference, requests)

    exported = folder / "exported.safetensors"
    Safetensors(exported).write(predictor)
    settings = read_settings(exported)
    assert (settings["context"], settings["eos_token_id"]) == (CONTEXT, [5])


def test_unused_positions_do_not_change_training(folder: Path, context: Any) -> None:
    train(configure(folder, "long"), context)
    train(configure(folder, "short", model=AS_IN_0_3), context)
    long, short = (Predictor(folder / run, context).model.parameters for run in ("long", "short"))
    for name in short.slots:
        expected = short.value(name)
        np.testing.assert_allclose(long.value(name)[: len(expected)], expected, atol=1e-6)
    assert long.value("embedding1.positions").shape == (CONTEXT, 8)


def test_a_run_without_these_options_resumes_unchanged(folder: Path, context: Any) -> None:
    train(configure(folder, steps=2, model=AS_IN_0_3), context)
    (saved,) = ckpt.list_checkpoints(folder / "run" / "checkpoints")
    assert b"eos_token_id" not in saved.read_bytes()
    train(follow_checkpoint(configure(folder), context, print, resumes=True), context, resume=True)
    assert Engine(Predictor(folder / "run", context).model).length == WINDOW


def test_a_new_run_resumes_without_a_note(folder: Path, context: Any) -> None:
    train(configure(folder, steps=2), context)
    notes: list[str] = []
    config = follow_checkpoint(configure(folder), context, notes.append, resumes=True)
    train(config, context, resume=True)
    assert notes == []


def test_fine_tuning_a_checkpoint_inherits_unset_options(folder: Path, context: Any) -> None:
    train(configure(folder, steps=1, model=", context = 0"), context)
    sizes = 'name = "gpt", width = 8, depth = 1, heads = 2, tied = true'
    for extra, eos in ("", (5,)), (", eos_token_id = [7]", (7,)):
        (folder / "next.toml").write_text(
            f'data.train = "{folder}/data"\nmodel = {{ weights = "{folder}/run", {sizes}{extra} }}'
        )
        config = follow_checkpoint(load_config(folder / "next.toml"), context, print)
        assert config.model.to_tree()["context"] == WINDOW
        assert model_eos_tokens(config.model) == eos


@pytest.mark.parametrize(
    ("config", "generation", "expected"),
    [(5, None, (5,)), (5, [1, 2], (1, 2)), (0, None, (0,)), (None, None, ()), (50256, None, ())],
)
def test_eos_comes_from_the_files_of_the_weights(
    folder: Path, config: Any, generation: Any, expected: tuple[int, ...]
) -> None:
    for name, value in (("config.json", config), ("generation_config.json", generation)):
        (folder / "gpt2" / name).write_text(json.dumps({"n_head": 2, "eos_token_id": value}))
    assert model_eos_tokens(configure(folder).model) == expected


def test_a_malformed_eos_is_rejected(folder: Path) -> None:
    (folder / "gpt2" / "config.json").write_text('{"eos_token_id": "end"}')
    with pytest.raises(CheckpointError, match="eos_token_id"):
        configure(folder)
