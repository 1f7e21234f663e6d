"""A run that is stopped and resumed equals one that never stopped, bit for bit.

For all synchronous strategies, optimizers and compressors.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.comm.hangs import watchdog
from mpidl.errors import ConfigError
from mpidl.report.metrics import read_metrics
from mpidl.train.observers.events import Observer
from tests.ranks.counts import on_ranks
from tests.support.checkpoints.files import read_own
from tests.support.raising import raises
from tests.support.training.resume import (
    EPOCH,
    STOP,
    TREES,
    folder,  # noqa: F401
    train,
)

pytestmark = [pytest.mark.mpi, pytest.mark.slow]
REPLICAS = [  # whose replicas differ within an epoch
    "local",
    "post-local",
    "slow momentum",
    "gossip now and then",
    "push-sum",
    "batch norm of each rank",
]


class Signal(Observer):
    """Stands for `StopObserver`; `after` steps asked for, a signal comes."""

    def __init__(self, after: int) -> None:
        self.after = after

    @property
    def stop_requested(self) -> bool:
        self.after -= 1
        return self.after < 0


def assert_equal(context: Any, folder: Path, first: str, second: str) -> None:
    """Same parameters, optimizer, run state of all ranks, and losses of all steps."""
    with context.fail_together("comparing"):
        ends = [
            ckpt.read_checkpoint(ckpt.list_checkpoints(folder / name / "checkpoints")[0])
            for name in (first, second)
        ]
        assert ends[0].meta.step == ends[1].meta.step == 2 * EPOCH
        pairs = [(ends[0].buffers, ends[1].buffers), (ends[0].state.shared, ends[1].state.shared)]
        own = [read_own(end.path, context.rank) for end in ends]
        for a, b in (*pairs, (own[0], own[1])):
            assert a.keys() == b.keys()
            for key in a:
                np.testing.assert_array_equal(a[key], b[key], err_msg=key)
        steps = [
            [
                (r["step"], r["loss"])
                for r in read_metrics(folder / name / "metrics.jsonl")
                if r["kind"] == "step"
            ]
            for name in (first, second)
        ]
        assert steps[0] == steps[1] and len(steps[0]) == 2 * EPOCH


# Their state is sharded unevenly on 3 ranks, or depends on the choice of a peer
UNEVEN = ("allreduce", "robust", "zero", "zero 3", "random gossip", "push-sum", "int8", "topk")


@pytest.mark.core("allreduce", "topk", "plateau", "dropout", "PyTorch")
@pytest.mark.ci("adam", "local_sgd", "push-sum")
@pytest.mark.ci("topk", on="ranks2")
@pytest.mark.parametrize(
    "name", [on_ranks(name, 2, 3) if name in UNEVEN else name for name in TREES]
)
def test_resumed_equals_straight(context: Any, folder: Path, name: str) -> None:
    train(context, folder, name, "straight")
    train(context, folder, name, "halves", train_max_steps=STOP)
    said = train(context, folder, name, "halves", resume=True)
    assert not context.is_root or any(
        "resuming" in text and f"step {STOP}" in text for text in said
    )
    assert not any("not used" in text for text in said), said
    assert_equal(context, folder, "straight", "halves")


@pytest.mark.ranks(3)
def test_ranks_without_samples_take_part_in_the_passes_of_stage_3(
    context: Any, folder: Path
) -> None:
    """The last batch has 2 samples; a rank without any gathers parameters with the others."""
    for name in ("allreduce", "zero 3"):
        train(context, folder, name, name, train_global_batch=31)
    with context.fail_together("comparing"):
        ends = [
            ckpt.read_checkpoint(ckpt.list_checkpoints(folder / name / "checkpoints")[0]).buffers[
                "parameters"
            ]
            for name in ("allreduce", "zero 3")
        ]
        np.testing.assert_allclose(*ends, rtol=1e-4, atol=1e-5)


@pytest.mark.ranks(3)
def test_a_synchronous_server_is_resumed_at_the_end_of_an_epoch(
    context: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two workers: sums of two do not depend on who comes first."""
    monkeypatch.setitem(TREES, "server", {"sync": {"strategy": "parameter_server", "staleness": 0}})
    train(context, folder, "server", "straight")
    train(context, folder, "server", "halves", train_max_steps=EPOCH)
    train(context, folder, "server", "halves", resume=True)
    with context.fail_together("comparing"):
        ends = [
            ckpt.read_checkpoint(ckpt.list_checkpoints(folder / one / "checkpoints")[0])
            for one in ("straight", "halves")
        ]
        for key in ends[0].buffers:
            np.testing.assert_array_equal(ends[0].buffers[key], ends[1].buffers[key], err_msg=key)


@pytest.mark.core("batch norm of each rank")
@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", REPLICAS)
def test_when_checkpoints_are_written_changes_no_result(
    context: Any, folder: Path, name: str
) -> None:
    """Replicas are averaged for the file, and go on as they were."""
    train(context, folder, name, "rare")
    train(context, folder, name, "frequent", checkpoint_every_steps=7)
    assert_equal(context, folder, "rare", "frequent")


@pytest.mark.core("push-sum-strategy.weight")
@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("topk", "strategy.compression.residual"),
        ("push-sum", "strategy.weight"),
        ("slow momentum", "ranks"),
    ],
)
def test_other_ranks_keep_what_has_meaning(
    context: Any, folder: Path, name: str, words: str
) -> None:
    """Stopped on one rank less than it is resumed on."""
    from mpidl.comm.context import init
    from mpidl.comm.mpi import load

    watchdog.start(context.comm)  # once in a process, by all ranks: not by some of them first
    small = context.comm.Split(
        0 if context.rank < context.size - 1 else load().UNDEFINED, context.rank
    )
    if small != load().COMM_NULL:
        train(init(small), folder, name, "other", train_max_steps=STOP)
    context.barrier()
    said = train(context, folder, name, "other", resume=True)
    if context.is_root:
        assert any("not used" in text and words in text for text in said), said
        assert (
            ckpt.list_checkpoints(folder / "other" / "checkpoints")[0].name
            == f"step-{2 * EPOCH:08d}.h5"
        )


@pytest.mark.core("allreduce")
@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("name", ["allreduce", "local"])
def test_an_evaluation_that_a_signal_left_out_is_made_up(
    context: Any, folder: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The signal comes in the last step of the run: no time to evaluate.

    The evaluation before it is not passed off as that of the last step.
    """
    train(context, folder, name, "straight")
    with monkeypatch.context() as patched:
        patched.setattr(
            "mpidl.train.observers.defaults.StopObserver", lambda *_: Signal(2 * EPOCH - 1)
        )
        train(context, folder, name, "signalled")
    train(context, folder, name, "signalled", resume=True)
    assert_equal(context, folder, "straight", "signalled")
    with context.fail_together("comparing"):
        straight, signalled = (
            ckpt.list_checkpoints(folder / one / "checkpoints")[0]
            for one in ("straight", "signalled")
        )
        assert (
            ckpt.read_checkpoint(straight).meta.metrics
            == ckpt.read_checkpoint(signalled).meta.metrics
        )
        assert (
            ckpt.read_checkpoint(straight).meta.best_score
            == ckpt.read_checkpoint(signalled).meta.best_score
        )


@pytest.mark.core
@pytest.mark.ranks(1, 2)
def test_a_checkpoint_just_before_the_last_evaluation_gets_it(context: Any, folder: Path) -> None:
    """`every_steps` saves at the step at which the run ends, and is then evaluated."""
    for output, settings in (("once", {}), ("twice", {"checkpoint_every_steps": STOP})):
        train(context, folder, "local", output, train_max_steps=STOP, **settings)
    with context.fail_together("comparing"):
        once, twice = (
            ckpt.read_checkpoint(ckpt.list_checkpoints(folder / one / "checkpoints")[0])
            for one in ("once", "twice")
        )
        assert once.meta.metrics == twice.meta.metrics and once.meta.metrics["step"] == STOP


def test_local_steps_of_a_run_that_averaged_gradients_so_far(context: Any, folder: Path) -> None:
    """They begin at a step of the run, which is over, not so many steps after it was resumed."""
    train(context, folder, "allreduce", "other", train_max_steps=STOP)
    train(context, folder, "post-local", "other", resume=True)
    with context.fail_together("looking"):
        end = ckpt.read_checkpoint(ckpt.list_checkpoints(folder / "other" / "checkpoints")[0])
        assert end.state.shared["strategy.count"] == 2 * EPOCH


OTHER = {
    "rank": (
        {"compression": {"name": "powersgd", "rank": 2}},
        {"compression": {"name": "powersgd", "rank": 4}},
        "compression.factor",
    ),
    "feedback": (
        {"compression": "topk"},
        {"compression": {"name": "topk", "error_feedback": False}},
        "compression.residual",
    ),
    "recipe": ({"compression": "sign", "recipe": True}, {"recipe": False}, "compression.damped"),
    "buckets": (
        {"compression": "int8", "overlap": "layers", "bucket_mib": 0.002},
        {"overlap": "off"},
        "compression.owner",
    ),
    "noise": ({"noise_scale": True}, {"noise_scale": False}, "noise.signal"),
}


@pytest.mark.ci("noise")
@pytest.mark.parametrize("name", OTHER)
def test_what_other_settings_cannot_use_is_said(
    context: Any, folder: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, after, words = OTHER[name]
    monkeypatch.setitem(TREES, "before", {"sync": before})
    monkeypatch.setitem(TREES, "after", {"sync": before | after})
    train(context, folder, "before", name, train_max_steps=STOP)
    said = train(context, folder, "after", name, resume=True)
    assert any("not used" in text and words in text for text in said), said


@pytest.mark.ci
def test_what_is_the_same_on_all_ranks_is_written_once(context: Any, folder: Path) -> None:
    """Each rank's own part costs a checksum and, with a serial h5py, a turn at the file."""
    for name, own in (("allreduce", False), ("local", True)):
        train(context, folder, name, "once", train_max_steps=STOP)
        with context.fail_together("looking"):
            held = ckpt.read_checkpoint(
                ckpt.list_checkpoints(folder / "once" / "checkpoints")[0]
            ).meta.own
            assert (
                bool(held) == own
                and ("average.loss" in held) == own
                and "strategy.updates" not in held
            )


@pytest.mark.ci
def test_residuals_of_bucket_sizes_that_were_tried_are_forgotten(
    context: Any, folder: Path
) -> None:
    """Else ranks and checkpoints would hold a residual of the whole model for each size."""
    from mpidl.backend.numpy_ops import NumpyOps
    from mpidl.nn import Dense, Model
    from mpidl.options import Place
    from mpidl.sync import AllReduce, StepScalars

    model = Model([Dense(512), Dense(512), Dense(8)], (256,), NumpyOps())
    options = AllReduce.Options.read(
        {"overlap": "layers", "tune_buckets": True, "compression": "topk"}, Place()
    )
    strategy = AllReduce(model.parameters, context, options)
    assert strategy.tuner is not None
    while strategy.tuner.best is None:
        model.parameters.gradients[...] = 1.0
        strategy.step(StepScalars(count=1.0), lambda: None)
    names = {bucket.name for bucket in strategy.dispatcher.buckets}
    assert {name.partition(":")[2] for name in strategy.state().own if "residual" in name} == names


def test_another_order_of_the_data_within_an_epoch_needs_consent(
    context: Any, folder: Path
) -> None:
    for stop, wanted in ((STOP, True), (EPOCH, False)):
        train(context, folder, "allreduce", "order", train_max_steps=stop)
        changed = {"resume": True, "data_shuffle": False}
        if wanted:
            with raises(ConfigError, setting="data.shuffle"):
                train(context, folder, "allreduce", "order", **changed)
        said = train(
            context, folder, "allreduce", "order", checkpoint_accept_changes=wanted, **changed
        )
        assert any("data.shuffle changed" in text for text in said) == wanted
