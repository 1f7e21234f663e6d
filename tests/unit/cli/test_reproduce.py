"""The warning of `mpidl reproduce` follows the table in docs/reference/reproducibility.md."""

from __future__ import annotations

import io
from contextlib import redirect_stderr

import pytest

from mpidl.cli.reproduce import _warn_of_rounding
from mpidl.config import build_config


def warning(recorded, ranks, micro_batches=4, on_host=True, **sections):
    train = {"global_batch": 48, "micro_batches": micro_batches}
    config = build_config({"data": {"train": "shards"}, "train": train, **sections}, "run.toml")
    errors = io.StringIO()
    with redirect_stderr(errors):
        _warn_of_rounding(recorded, ranks, config, on_host=on_host)
    return errors.getvalue()


def test_rank_counts_with_equal_bits_have_no_warning():
    assert not warning({1, 2}, 4)
    assert not warning({3}, 3, micro_batches=1)
    assert not warning({2}, 8, parallel={"pipeline": 2})


@pytest.mark.parametrize(
    "settings",
    [
        {"micro_batches": 1},
        {"micro_batches": 6},
        {"on_host": False},
        {"sync": {"algorithm": "ring"}},
        {"sync": {"strategy": "zero"}},
        {"sync": {"compression": {"name": "topk"}}},
    ],
    ids=str,
)
def test_another_order_of_sums_names_the_recorded_ranks(settings):
    assert "mpirun -n 2" in warning({2}, 1, **settings)


def test_no_rank_count_is_advised_after_a_resume_on_another():
    text = warning({2, 3}, 3)
    assert "resumed on another number" in text and "mpirun" not in text
