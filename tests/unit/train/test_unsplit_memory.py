"""A batch that does not fit into memory is split only if that keeps the result."""

from pathlib import Path

import pytest

from mpidl.errors import ConfigError
from tests.support.commands import vectors
from tests.support.raising import raises
from tests.support.training.outcome import in_temporary_folder, shard_arrays, train  # noqa: F401

NETS = """
from mpidl import nn


def plain(input_shape, outputs):
    return [nn.Dense(outputs)]


def normalized(input_shape, outputs):
    return [nn.BatchNorm(), nn.Dense(outputs)]
"""


@pytest.mark.ci
def test_batch_norm_needs_a_chosen_number_of_micro_batches(monkeypatch):
    answers = iter([False, True])
    monkeypatch.setattr("mpidl.train.assembler.fits_memory", lambda parts: next(answers))
    Path("nets.py").write_text(NETS)
    shard_arrays(vectors(24), 16)
    assert "does not fit" in train(model={"name": "nets.py:plain"})[1]
    answers = iter([False])
    with raises(ConfigError, setting="train.micro_batches", match="batch norm"):
        train(model={"name": "nets.py:normalized"})
    train(model={"name": "nets.py:normalized"}, train={"micro_batches": 2})
