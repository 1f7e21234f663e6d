"""`mpidl.fit` on several ranks: who has which samples, and that none counts twice."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl.errors import ConfigError, DataError

pytestmark = pytest.mark.mpi
RNG = np.random.default_rng(0)
Y = RNG.integers(0, 2, 80)
X = RNG.normal(Y[:, None], 1, (80, 3))


@pytest.fixture
def quick(context: Any, tmp_path: Path) -> dict[str, Any]:
    output = str(Path(context.comm.bcast(str(tmp_path))) / "run")
    return {"model": "mlp", "epochs": 1, "verbose": False, "output": output}


def counted(run: mpidl.Run) -> int:
    """Samples that are trained on and tested with."""
    reader = mpidl.Reader(run.settings["data"]["train"])
    return len(reader) + int(run.metrics["samples"][-1] or 0)


@pytest.mark.slow
def test_the_same_samples_count_once(context: Any, quick: dict[str, Any]) -> None:
    run = mpidl.fit(X, Y, **quick)
    assert counted(run) == 80
    if context.rank == 1:  # predictions and metrics need no other rank
        assert run.predict(X).shape == (80,) and run.evaluate(X, Y)["samples"] == 80
    target = run.path.parent / "copy"
    run.save(target)
    assert mpidl.load(target).metrics == run.metrics


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_parts_are_joined(context: Any, quick: dict[str, Any]) -> None:
    rank, size = context.rank, context.size
    own = X[rank::size], Y[rank::size]
    assert counted(mpidl.fit(*own, partitioned=True, **quick)) == 80
    assert counted(mpidl.fit(zip(*own, strict=True), overwrite=True, **quick)) == 80
    alone = (X, Y) if rank == size - 1 else (None, None)  # one rank has read the data
    assert counted(mpidl.fit(*alone, overwrite=True, **quick)) == 80


def test_what_is_not_clear_is_refused(context: Any, quick: dict[str, Any]) -> None:
    rank, size = context.rank, context.size
    with pytest.raises(DataError, match="add partitioned=True"):
        mpidl.fit(X[rank::size], Y[rank::size], **quick)
    with pytest.raises(DataError, match="same samples"):
        mpidl.fit(X, Y, partitioned=True, **quick)
    with pytest.raises(ConfigError, match="different settings"):
        mpidl.fit(X, Y, seed=rank, **quick)


def read_rows(run, split):
    with mpidl.Reader(run.settings["data"][split]) as reader:
        name = next(name for name, field in reader.fields.items() if field.role == "feature")
        return {row.tobytes() for row in reader.read([(0, len(reader))])[name]}


@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("partitioned", [False, True])
def test_fine_tuning_scores_only_samples_that_no_run_has_seen(context, quick, partitioned):
    x = np.random.default_rng(0).normal(size=(400, 4)).astype("f4")
    local = slice(context.rank, None, context.size) if partitioned else slice(None)
    run = mpidl.fit(x[:200][local], x[:200, 0][local], partitioned=partitioned, **quick)
    seen = read_rows(run, "train")
    for count in (300, 400):
        samples = x[:count][local], x[:count, 0][local]
        output = f"{quick['output']}-{count}"
        run = run.fit(*samples, epochs=1, partitioned=partitioned, output=output, verbose=False)
        seen |= read_rows(run, "train")
        scored = read_rows(run, "validation")
        assert scored == {row.tobytes() for row in x[:count]} - seen
        assert len(scored) > 10
