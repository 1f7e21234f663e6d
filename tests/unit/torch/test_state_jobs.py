"""`State` among other jobs and ranks, under a launcher, and with files of earlier releases."""

import errno
import threading
from collections import Counter
from contextlib import suppress
from functools import partial

import numpy as np
import pytest

from mpidl.base.files import outages
from mpidl.base.files.lock import LOCK_NAME
from mpidl.checkpoint.file.writer import PendingBlocks
from mpidl.comm import codec
from mpidl.errors import CheckpointError, ConfigError, RunLockError, SecurityError
from mpidl.fleet.stopping import stops
from mpidl.optim import RunState
from mpidl.storage import Operation
from tests.support.raising import raises
from tests.support.thread_ranks import on_ranks
from tests.unit.checkpoint.other_job import write_active_lock

torch = pytest.importorskip("torch")

import mpidl.torch as hvd  # noqa: E402
from mpidl.torch import State  # noqa: E402
from mpidl.torch.resume import files, sources, writer  # noqa: E402
from mpidl.torch.resume.verification import LoopVerification  # noqa: E402
from mpidl.torch.values import split_tensors  # noqa: E402
from tests.support.pytorch.loops import world  # noqa: E402, F401
from tests.support.pytorch.restarts import restart  # noqa: E402, F401
from tests.support.pytorch.state import parameters_of  # noqa: E402


@pytest.fixture(autouse=True)
def _forget_loaders():
    sources._loaders.clear()


@pytest.fixture
def run_job(monkeypatch):
    """Return `on_ranks` for functions that use `State`, and get their rank."""

    def run(function, context):
        thread.context = context
        return function(context.rank)

    thread = threading.local()
    monkeypatch.setattr("mpidl.torch.state.loop_context", lambda: thread.context)
    return lambda size, function: on_ranks(size, partial(run, function))


def build(folder, **parts):
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    return State(folder, model=model, optimizer=optimizer, **parts)


def step(state):
    state.model(torch.arange(8.0)).sin().sum().backward()
    state.optimizer.step()
    state.optimizer.zero_grad()


def test_a_file_of_version_1_is_restored_on_any_ranks(tmp_path, run_job, monkeypatch):
    def store(entries, context, checksums):
        arrays = []
        tree = split_tensors({"model": model.state_dict(), "counts": {4: 2}}, arrays)
        stored = {f"torch.{index}": array for index, array in enumerate(arrays)}
        stored["torch"] = np.frombuffer(codec.encode(tree), np.uint8)
        generator = torch.Generator().manual_seed(7 + context.rank)
        return RunState(own=stored | {"random": generator.get_state().numpy()})

    def restore(rank):
        state = State(tmp_path, model=torch.nn.Linear(2, 1), counts=Counter())
        assert state.restore() and list(state.counts.elements()) == [4, 4]
        assert parameters_of(state.model) == parameters_of(model)
        return torch.Generator().set_state(thread.generator).initial_seed()

    model = torch.nn.Linear(2, 1)
    thread = threading.local()  # threads share PyTorch's generator, unlike ranks
    monkeypatch.setattr(torch, "set_rng_state", partial(setattr, thread, "generator"))
    monkeypatch.setattr(files, "_deduplicate", store)
    run_job(2, lambda rank: State(tmp_path).commit())
    loader = hvd.share_batches(torch.utils.data.DataLoader(range(2)))
    assert (run_job(2, restore), run_job(3, restore)) == ([7, 8], [7, 7, 7])
    assert loader.legacy_seeds
    with raises(CheckpointError, match="network"):
        run_job(1, lambda rank: State(tmp_path, network=model).restore())


def test_ranks_keep_their_variables_and_new_ranks_get_those_of_rank_0(tmp_path, run_job, capfd):
    def run(rank):
        seen = []
        for item in State(tmp_path).loop(items, variables=lambda: seen):
            seen.append(f"{item}{rank}")
        return "".join(seen)

    items = "a"
    run_job(2, run)
    items = "ab"
    assert run_job(3, run) == ["a0b0", "a1b1", "a0b2"]
    printed = capfd.readouterr().err
    assert printed.count("resuming from") == 1 and "would have\n" in printed
    run_job(1, lambda rank: (state := State(tmp_path)).restore() and state.commit())
    assert run_job(1, run) == ["a0b0"]


def test_each_rank_that_gets_its_own_state_back_verifies_the_restart(
    tmp_path, run_job, monkeypatch
):
    def expect(verification, saved, rank, step, has_edits):
        verifying.append(rank)

    run_job(2, lambda rank: State(tmp_path, value=rank).commit())
    monkeypatch.setattr(LoopVerification, "expect", expect)
    for size, expected in [(2, [0, 1]), (3, [0])]:
        verifying = []
        run_job(size, lambda rank: State(tmp_path, value=None).restore())
        assert sorted(verifying) == expected


def test_a_stop_request_of_one_rank_reaches_all(monkeypatch):
    def run(context):
        thread.context = context
        return [stops.poll(context.rank == requester) for requester in (None, 1)]

    thread = threading.local()
    for source in ("gloo_context", "job.init"):
        with monkeypatch.context() as patch:
            patch.setattr(f"mpidl.torch.state.{source}", lambda: thread.context)
            assert on_ranks(2, run) == [[False, True]] * 2


def test_a_second_job_may_read_but_not_train(tmp_path):
    first = build(tmp_path)
    assert not first.restore() and not (tmp_path / LOCK_NAME).exists()
    step(first)
    assert (tmp_path / LOCK_NAME).exists()
    first.commit()
    write_active_lock(tmp_path)
    second = build(tmp_path)
    assert second.restore()
    for attempt in (partial(step, second), second.commit, first.commit):
        with raises(RunLockError):
            attempt()


def test_a_loop_needs_the_permission_to_train(tmp_path, monkeypatch):
    def deny(operation, action):
        raise SecurityError(f"may not {action}")

    monkeypatch.setattr(Operation, "require", deny)
    with raises(SecurityError, match="may not train"):
        State(tmp_path).loop("a")


def test_a_restart_is_announced_and_verified(tmp_path, monkeypatch, restart, capfd):
    def note(name, *arguments):
        events.append((name, *arguments[:1]))

    events = []
    for name in ("checkpoint", "resume", "stop"):
        monkeypatch.setattr(f"mpidl.torch.state.note_{name}", partial(note, name))
    monkeypatch.setattr(outages, "_jobs", {})
    state = build(tmp_path, value=0)
    with pytest.raises(SystemExit):
        for _ in state.loop(range(2), after=0):
            step(state)
            step(state)
    assert [should_stop() for should_stop in outages._jobs.values()] == [True]
    assert hvd.should_stop()
    restart()
    state = build(tmp_path, value=0)
    state.restore()
    state.value = 1  # `loop` must not restore it again
    for _ in state.loop(range(2)):
        step(state)
        state.model.bias.data.fill_(np.nan)
    assert events == [("checkpoint", *tmp_path.glob("step-*.h5")), ("stop",), ("resume", 2)]
    printed = capfd.readouterr().err
    assert state.value == 1 and "nan.h5" in printed
    assert any("match" in line and "step 2" in line for line in printed.splitlines())


@pytest.mark.parametrize("following", ["item", "commit", "restore"])
def test_a_failed_background_write_is_raised_by_the_next_call(
    following, tmp_path, monkeypatch, capfd
):
    def write(*arguments):
        patch.undo()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(writer, "SMALL", 0)
    state = State(tmp_path)
    with monkeypatch.context() as patch, raises(CheckpointError, match="space"):
        patch.setattr(PendingBlocks, "write", write)
        for item in state.loop(range(9), every_steps=2):
            if item == 2 and following != "item":
                break
            writer.join_commits()
        assert "space" in capfd.readouterr().err
        getattr(state, following)()
    assert item == 2


@pytest.mark.parametrize(
    "options", [{"compression": "topk"}, {"strategy": "local_sgd", "steps": 2}], ids=str
)
def test_the_state_of_a_gradient_exchange_is_restored(options, tmp_path, capfd):
    def train(folder, steps):
        state = build(folder)
        hvd.DistributedOptimizer(state.optimizer, **options)
        for _ in state.loop(range(steps)):
            step(state)
        return parameters_of(state.model)

    train(tmp_path / "parts", 3)
    assert train(tmp_path / "parts", 5) == train(tmp_path / "whole", 5)
    assert "did not restore" not in capfd.readouterr().err
    build(tmp_path / "parts").restore()
    assert "gradient exchange" in capfd.readouterr().err


def test_a_position_applies_only_to_its_item(tmp_path, restart):
    with suppress(SystemExit):
        state = State(tmp_path)
        for _ in state.loop("ab", after=0):
            list(state.iterate("xy"))
    restart()
    state = State(tmp_path)
    assert [list(state.iterate("xy")) for item in state.loop("ab") if item == "b"] == [["x", "y"]]


def test_generators_and_workers_that_cannot_resume_are_named(tmp_path, capfd):
    model = torch.nn.Identity()
    state = State(tmp_path, model=model)
    loader = torch.utils.data.DataLoader(
        "a", num_workers=1, persistent_workers=True, collate_fn=lambda batch: torch.rand(1)
    )
    with raises(ConfigError, match="persistent"):
        next(state.iterate(loader))
    state.commit()
    model.noise = np.random.default_rng(0)
    State(tmp_path, model=model).restore()
    assert "random generators <model>.noise" in capfd.readouterr().err


def test_a_rank_keeps_its_new_share_of_the_samples(tmp_path, run_job):
    def run(size, epochs, rank):
        rows, best = list(range(rank, 6, size)), 9
        for epoch in State(tmp_path).loop(range(epochs)):
            rows.reverse()
            best = min(best, epoch)
        return sorted(rows), best

    run_job(2, lambda rank: run(2, 1, rank))
    assert run_job(3, lambda rank: run(3, 2, rank)) == [([0, 3], 0), ([1, 4], 0), ([2, 5], 0)]
