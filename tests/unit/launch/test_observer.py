"""The parts of the observer: steps, phases, stalls, checkpoints and the meeting of the ranks."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import mpidl
from mpidl.base.files.sharedfs import kinds
from mpidl.comm.fault.flight import Event, Flight, Stack
from mpidl.errors import ConfigError, PlatformError
from mpidl.launch import meeting, note_checkpoint, note_resume, stalls, steps
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.meeting import meet
from mpidl.launch.observer import ScriptObserver, begin_job
from mpidl.report.facts import read_facts
from mpidl.report.status import Watcher
from tests.jobs.helpers import LIMIT
from tests.support.raising import raises

torch = pytest.importorskip("torch")


@pytest.fixture(autouse=True)
def _remove_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    module = sys.modules["torch.optim.optimizer"]
    for name in "_global_optimizer_pre_hooks", "_global_optimizer_post_hooks":
        monkeypatch.setattr(module, name, getattr(module, name).copy())


def sgd(kind=torch.optim.SGD):
    return kind([torch.nn.Parameter(torch.ones(1))], lr=0.5)


class Derived(torch.optim.SGD):
    def step(self):
        super().step()


class Wrapper(torch.optim.SGD):
    def step(self):
        self.inner.step()


@pytest.mark.parametrize("kinds", [[Derived], [Wrapper], [torch.optim.Adam, Wrapper, Derived]])
def test_all_optimizers_of_an_iteration_are_one_step(kinds) -> None:
    counted, optimizers = [], [sgd(kind) for kind in kinds]
    steps.StepCounter(counted.append)
    for optimizer in optimizers:
        optimizer.inner = sgd()
    for _ in range(5):
        for optimizer in optimizers:
            optimizer.step()
    assert len(counted) == 5


@pytest.mark.slow
def test_the_observers_of_a_compiled_step_are_not_compiled() -> None:
    graphs, are_compiled, optimizer = [], [], sgd()

    def observe(optimizer):
        are_compiled.append(is_compiled(optimizer.param_groups[0]["params"][0]))

    def is_compiled(tensor):
        return tensor.sum() is not None and torch.compiler.is_compiling()

    steps.StepCounter(observe, observe, observe)
    step = torch.compile(lambda: optimizer.step(), backend=lambda g, _: graphs.append(g) or g)
    for _ in range(3):
        step()
    assert are_compiled == [False] * 9 and len(graphs) <= 1


def test_the_stack_gives_the_phase() -> None:
    seen = []

    def note(*_):
        seen.append(steps.phase_of(sys._getframe()))

    layer = torch.nn.Linear(1, 1)
    layer.register_forward_hook(note)
    layer.weight.register_hook(note)
    next(iter(torch.utils.data.DataLoader([0], collate_fn=note)))
    sgd().step(lambda: (note(), layer(torch.ones(1)).backward()))
    note()
    assert seen == ["read", "update", "forward", "backward", "script"]


@pytest.mark.parametrize("order", ["p", "pq", "f", "fp", "pt", "tp", "tf"])
def test_the_steps_of_mpidls_optimizers_count_once(order, tmp_path, monkeypatch) -> None:
    """The letters are two plain optimizers, a fleet optimizer and PyTorch's."""
    monkeypatch.setattr("mpidl.comm.phases._step", 0)
    model = mpidl.nn.Model([mpidl.nn.Dense(1)], (1,), mpidl.create_ops("numpy"))
    first, second, inner = (mpidl.optim.Adam(model.parameters, model.ops) for _ in range(3))
    mpidl.fleet.init()
    wrapped = mpidl.fleet.distributed_optimizer(inner, model)
    calls = {"p": lambda: first.step(0.5), "q": lambda: second.step(0.5), "t": sgd().step}
    calls["f"] = lambda: wrapped.step(0.5, count=1)
    observer = ScriptObserver(begin_job(tmp_path, {"name": "train.py"})[0], 0, 1)
    try:
        for letter in order * 5:
            before = observer._progress()
            calls[letter]()
            assert observer._progress() != before
        mpidl.save_model(tmp_path / "model.h5", model)
        assert (observer.has_stepped, observer.step) == ((True, 5) if "t" in order else (False, 0))
    finally:
        observer.close("finished")
        wrapped.close()
    status = Watcher(tmp_path).look()
    assert status.step == status.steps[-1]["step"] == status.ranks[0].last.step == 5
    assert status.saved.endswith("model.h5, at step 5")


def test_metrics_and_restarts_reach_the_report(tmp_path: Path) -> None:
    mpidl.log_metrics(loss=9.0)  # has no effect
    for count in 6, 3:
        job, step = begin_job(tmp_path, {"name": "train.py"})
        observer, optimizer = ScriptObserver(job, 0, 1, step=step), sgd()
        try:
            if step:
                assert step == 4
                note_resume(2)
            for _ in range(count):
                optimizer.step()
                mpidl.log_metrics(loss=torch.tensor(observer.step, dtype=float, requires_grad=True))
                if observer.step == 4:
                    note_checkpoint("last.pt")
            mpidl.log_metrics(split="validation", loss=0.5, step=7)
            with raises(ConfigError, match="single number"):
                mpidl.log_metrics(loss=torch.ones(2))
        finally:
            observer.close("finished")
    facts = read_facts(tmp_path)
    assert [record["loss"] for record in facts.of_kind("step", "loss")] == [1, 2, 3, 4, 5]
    assert [(repeat.step, repeat.steps) for repeat in facts.repeats] == [(2, 4)]
    assert facts.best["step"] == 5 and facts.how == "finished" and "script_step" in facts.terms


def test_only_a_pause_longer_than_all_earlier_ones_is_reported() -> None:
    clock, reports = stalls.StallClock(0), []
    for step, pause in enumerate([500, 20, 90, 200, 1100]):
        for second in range(pause):
            clock.advance(step, 1.0)
            reports += [(step, second)] * clock.is_unusual()
    assert reports == [(4, 996)]


@pytest.mark.parametrize(
    ("places", "behind"),
    [
        ([(7, "backward"), (7, "read"), (7, "backward")], [1]),
        ([(7, "forward"), (7, "reduce"), (7, "reduce")], [0]),
        ([(8, "script"), (8, "script"), (7, "script")], [2]),
        ([(7, "forward"), (7, "forward"), (7, "forward")], []),
    ],
)
def test_the_rank_that_is_behind_is_named(places, behind) -> None:
    flights = [
        Flight(
            *(rank, 3, "node", 1, 0.0, 100.0, (Event(10.0, *place),)),
            stack=Stack("", (f"in {place[1]}",)),
            totals={"script": 1.0},
        )
        for rank, place in enumerate(places)
    ]
    text, ranks = stalls.describe_stall(flights, 90.0)
    assert ranks == behind and all(text.count(f"in {phase}") == 1 for _, phase in places)


def test_a_checkpoint_is_progress_only_after_a_step(tmp_path: Path) -> None:
    def save(name: str, mtime: int) -> None:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("weights")
        os.utime(tmp_path / name, (mtime, mtime))

    save("ckpt-old/model", 4_000_000_000)
    tracker = CheckpointTracker(tmp_path)
    tracker.watch([f"{tmp_path}/ckpt-*"])
    tracker.begin_steps(0)
    assert not tracker.poll(3) and not tracker.latest.progress
    save("ckpt-new/model", 5)  # the writer's clock may be anywhere
    assert tracker.poll(10) and tracker.latest.path == f"{tmp_path}/ckpt-new"
    progress, restarted = tracker.latest.progress, CheckpointTracker(tmp_path)
    save("ckpt-new/model", 6)
    restarted.begin_steps(10)
    assert restarted.latest.progress == progress
    save("ckpt-new/model", 7)
    assert restarted.poll(20) and restarted.latest.progress != progress


@pytest.mark.slow
def test_ranks_meet_despite_the_leftovers_of_a_failed_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def join(rank: int) -> bytes:
        return meet(tmp_path / "new", "train.py", rank, 5, lambda hosts: b"%d" % len(hosts))

    with monkeypatch.context() as patch:
        patch.setenv("MPIDL_WATCHDOG", "0.05")
        for rank, missing in (0, "1, 2"), (3, "rank 0"):
            with raises(PlatformError, match=missing):
                join(rank)
    with ThreadPoolExecutor(5) as pool:
        assert list(pool.map(join, range(5))) == [b"5"] * 5
    assert not list((tmp_path / "new").iterdir())


@pytest.mark.parametrize("kind", ["xfs", "tmpfs", "nfs4"])
def test_a_run_directory_on_a_local_disk_is_reported_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(kinds, "mounts", lambda: f"1 0 8:1 / / rw - {kind} source rw")
    monkeypatch.setattr(meeting, "LOCAL_SECONDS", 0.0)
    monkeypatch.setenv("MPIDL_WATCHDOG", "0.3")
    with raises(PlatformError, match="has waited" if kind == "nfs4" else "local disk") as caught:
        meet(tmp_path, "train.py", 1, 2, lambda hosts: b"")
    assert socket.gethostname() in caught.value.what
    (ranks,) = tmp_path.glob(".start-*/ranks")
    (ranks / "0.token.n1").touch()  # rank 0 shares the directory, and waits for another rank
    with raises(PlatformError, match="has waited"):
        meet(tmp_path, "train.py", 1, 2, lambda hosts: b"")


FOLLOWS = """
import pathlib, signal
from mpidl.launch import ending, observer
observer.GRACE = 1e6
job, _ = observer.begin_job(pathlib.Path.cwd(), {"name": "train.py"})
rank = observer.ScriptObserver(job, 1, 2)
rank.recorder.stacks.defer_sigterm()
signal.raise_signal(signal.SIGTERM)
rank.follow(ending.JobEnding(75, 0))
"""


@pytest.mark.slow
def test_a_deferred_sigterm_ends_a_rank_whose_job_has_ended(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", FOLLOWS], cwd=tmp_path, timeout=LIMIT)
    assert done.returncode == 75
