"""A run learns with the settings that it is not given, and a resume keeps them."""

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.data.loading.sampler import contiguous_batches
from mpidl.errors import NumericsError
from mpidl.train import evaluator
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

FILE = 'data.train = "data/train"\ndata.test = "data/test"\nmodel = "mlp"\ntrain.output = "run"\n'


def newest():
    return read_checkpoint(list_checkpoints(Path("run/checkpoints"))[0]).meta


@pytest.mark.parametrize(
    ("text", "overrides", "expected"),
    [
        ("", [], ("adamw", 0.002)),
        ("", ["optim.lr=0.01"], ("adamw", 0.01)),
        ("", ["optim.momentum=0.5"], ("sgd", 0.05)),
        ("", ["optim.name=adam"], ("adam", 0.05)),
        ("optim.lr = 0.01", [], ("sgd", 0.01)),
    ],
)
def test_a_file_without_the_section_gets_the_optimizer_of_init(text, overrides, expected):
    Path("run.toml").write_text(FILE + text)
    optim = mpidl.load_config("run.toml", overrides).optim
    assert (optim.name, optim.lr) == expected


@pytest.mark.ci
@pytest.mark.parametrize("override", ["", "--set optim.lr=0.003"])
def test_a_new_run_learns_and_a_stored_one_keeps_its_optimizer(rng, override):
    x = rng.normal(size=(600, 1)) + 0.5 * rng.normal(size=(600, 60))
    np.savez("a.npz", x=x.astype("f4"), y=np.sin(x[:, 0]))
    command("shard a.npz --split 0.8,0.2 --out data")
    Path("run.toml").write_text(FILE)
    command(f"train run.toml --set optim.name=sgd --set train.max_steps=2 {override}")
    stored = newest().config["optim"]
    command(f"train run.toml --resume --set train.max_steps=3 {override}")
    assert newest().step == 3 and newest().config["optim"] == stored
    command(f"train run.toml --overwrite --set train.epochs=10 {override}")
    assert newest().config["optim"]["name"] == "adamw" and newest().metrics["r2"] > 0.3


@pytest.mark.parametrize("samples", [1, 98, 1000, 1025])
def test_even_batches_cover_all_samples(samples):
    cuts = [c for rank in range(3) for c in contiguous_batches(samples, rank, 3, 32, is_even=True)]
    assert [n for cut in cuts for n in range(*cut)] == list(range(samples))
    sizes = [stop - start for start, stop in cuts]
    assert max(sizes) - min(sizes) <= 1 and max(sizes) <= 32


def mean_of_events(outputs, targets):
    return ((outputs[:, 0] - targets[:, 0]) ** 2 * targets[:, 1]).sum() / targets[:, 1].sum()


@pytest.mark.ci
def test_a_coupled_loss_gets_no_tiny_batch_and_no_validation_loss_of_nan(rng):
    pytest.importorskip("torch")
    x = rng.normal(size=(98, 3)).astype("f4")
    y = np.column_stack([x[:, 0], np.arange(98) % 2 * (np.arange(98) < 96)]).astype("f4")
    settings = {"model": "mlp", "loss": {"name": mean_of_events}, "batch_size": 32}
    settings |= {"task": {"name": "regression", "normalize": False}, "verbose": False}
    mpidl.fit(x, y, validation=(x, y), epochs=2, output="run", **settings)
    mpidl.fit(x, y, validation=(x, y), epochs=4, output="run", resume=True, **settings)
    assert newest().step == 4 * 3 and np.isfinite(newest().metrics["loss"])
    with pytest.raises(NumericsError, match="validation loss is NaN"):
        mpidl.fit(x, y, validation=(x[::2], y[::2]), epochs=1, output="other", **settings)


@pytest.mark.parametrize("losses", [[np.nan, 2.0, np.nan], [np.nan] * 3])
def test_a_rollout_may_diverge_unless_it_always_does(losses, rng, monkeypatch):
    evaluate, remaining = evaluator.evaluate, iter(losses)

    def diverge(*arguments, **options):
        loss = next(remaining)
        return replace(evaluate(*arguments, **options), loss=loss, score=-loss)

    monkeypatch.setattr(evaluator, "evaluate", diverge)
    series = {"u": rng.normal(size=(20, 4, 16, 1)).astype("f4")}
    task = {"name": "rollout", "history": 2, "dimensions": 1}
    settings = {"model": {"name": "fno", "size": "tiny"}, "train": {"baselines": False}}
    with nullcontext() if 2 in losses else pytest.raises(NumericsError, match="after step 3"):
        mpidl.fit(series, task=task, epochs=3, batch_size=16, output="run", **settings)
    assert Path("run/checkpoints/best.h5").exists() == (2 in losses)
