"""A loop with `State` commits at the stated steps, and continues as the plain loop does."""

import random
import signal
import threading
from contextlib import suppress
from itertools import islice
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.checkpoint.retention import list_checkpoints, step_in_name
from mpidl.errors import CheckpointError, ConfigError
from tests.support.checkpoints.files import save
from tests.support.thread_ranks import on_ranks

torch = pytest.importorskip("torch")

import mpidl.torch as hvd  # noqa: E402
from mpidl.torch import State  # noqa: E402
from mpidl.torch.batches.order import order_checks  # noqa: E402
from mpidl.torch.resume import interval, sources  # noqa: E402
from mpidl.torch.resume.position import EpochIteration  # noqa: E402
from mpidl.torch.resume.writer import CommitWriter  # noqa: E402
from tests.support.pytorch import positions  # noqa: E402
from tests.support.pytorch.loops import world  # noqa: E402, F401
from tests.support.pytorch.positions import CUSTOM, LOADERS, DataLoader  # noqa: E402
from tests.support.pytorch.restarts import Killed, restart  # noqa: E402, F401
from tests.support.pytorch.state import parameters_of, seed  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler")
BATCHES = 4  # per epoch; the first only accumulates gradients
EPOCHS = 3


@pytest.fixture(autouse=True)
def _forget_loaders():
    sources._loaders.clear()


def list_numbers(folder):
    return sorted(map(step_in_name, list_checkpoints(folder)))


def train(folder, tick, wrap, keep=3, **options):
    """Train with a `State`, or without one if `folder` is None."""
    sources._loaders.clear()  # as in a new process
    seed(0)
    model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(5, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9)
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    noise = np.random.default_rng(0)
    loader = wrap(DataLoader(torch.rand(7, 5), 2, shuffle=True))
    log = []
    epochs = range(1, EPOCHS + 1)
    if folder:
        parts = {"model": model, "optimizer": optimizer, "decay": decay, "noise": noise}
        state = State(folder, keep=keep, ignore=["tick"], **parts)
        epochs = state.loop(epochs, variables=lambda: log, **options)
    for epoch in epochs:
        decay.step()
        log.append(epoch)
        total = 0
        if folder:
            numbered = state.enumerate(loader, 1, variables=lambda: total)  # noqa: B023
        else:
            numbered = enumerate(loader, 1)
        for number, x in numbered:
            loss = model(x + noise.random() + random.random()).square().mean()
            loss.backward()
            total += number * loss.item()
            if number > 1:
                optimizer.step()
                optimizer.zero_grad()
            tick(BATCHES * (epoch - 1) + number)
        log.append(total)
    return parameters_of(model), log


def predict_commits(first, ending, at, every_steps, every_minutes):
    """Return a job's last batch, and the batches after which it commits. Each takes a minute."""
    commits = [first]
    batch = first
    for batch in range(first + 1, BATCHES * EPOCHS + 1):
        if (ending, at) == ("kill", batch):
            break
        steps = [n for n in range(commits[-1] + 1, batch + 1) if n % BATCHES != 1]
        stops = (ending == "signal" and batch >= at) or batch == BATCHES * EPOCHS
        is_due = 0 < every_steps <= len(steps) or 0 < every_minutes <= batch - commits[-1]
        if batch in steps and (stops or is_due):
            commits.append(batch)
            if stops:
                break
    return batch, commits[1:]


@pytest.mark.parametrize(
    ("steps", "minutes", "keep", "wrap", "endings"),
    [
        (2, 0, 2, hvd.resumable, [("signal", 1), ("kill", 7), ("signal", 8)]),
        (0, 3, 0, hvd.share_batches, [("kill", 5), ("signal", 11)]),
        (4, 0, 1, lambda loader: loader, [("kill", 7), ("signal", 7), ("signal", 12)]),
    ],
)
def test_a_loop_commits_stops_and_resumes(
    steps, minutes, keep, wrap, endings, tmp_path, restart, monkeypatch, capfd
):
    def tick(batch):
        seen.append(batch)
        if batch == at and ending == "kill":
            raise Killed
        if batch == at:
            signal.raise_signal(signal.SIGUSR1)

    def commit(state, original=State.commit):
        actual.append(seen[-1])
        return original(state)

    monkeypatch.setattr(State, "commit", commit)
    monkeypatch.setattr(interval, "time", SimpleNamespace(monotonic=lambda: 60 * len(seen)))
    actual = []
    expected = []
    for ending, at in [*endings, (None, None)]:
        first = max(expected, default=0)
        last, commits = predict_commits(first, ending, at, steps, minutes)
        expected += commits
        seen = []
        status = None
        try:
            with suppress(Killed):
                result = train(tmp_path, tick, wrap, keep, every_steps=steps, every_minutes=minutes)
        except SystemExit as stop:
            status = stop.code
        restart()
        assert (status == 75) == (ending == "signal" and last < BATCHES * EPOCHS)
        assert (seen, actual) == (list(range(first + 1, last + 1)), expected)
        assert list_numbers(tmp_path) == list(range(1, len(expected) + 1))[-keep:]
    assert result == train(None, lambda batch: None, wrap)
    printed = capfd.readouterr().err
    assert printed.count("warning") == printed.count("discarding") == 2 * (keep == 1)


@pytest.mark.parametrize(
    ("loader", "wrapper", "stops"),
    [
        ("shared", "tqdm", [4, 5]),
        ("shared", "enumerate", [6]),
        ("resumable", "slices", [7]),
        ("resumable", "look", [2]),
        ("stream", "bare", [5]),
        ("scaling", "filter", [7]),
        ("epoch", "bare", [1, 2]),
        ("epoch", "tqdm", [6]),
        ("seeding", "bare", [1, 2]),
        ("position", "tqdm", [6]),
    ],
)
def test_loaders_and_wrappers_keep_their_position(loader, wrapper, stops, tmp_path, capfd):
    build = (LOADERS | CUSTOM)[loader]
    positions.check_resuming(tmp_path, build, wrapper, stops, is_given=wrapper != "enumerate")
    printed = capfd.readouterr().err
    assert ("discarding" in printed) == (wrapper not in ("bare", "tqdm"))


def test_a_state_that_only_looks_like_a_position_is_refused(tmp_path):
    positions.attempt(tmp_path / "bare", positions.BatchCounter, "bare", 2)
    with pytest.raises(CheckpointError, match="state_dict"):
        positions.attempt(tmp_path / "bare", positions.BatchCounter, "bare")
    positions.check_resuming(tmp_path, positions.BatchCounter, "tqdm", [2])


def test_a_position_of_an_earlier_release_loses_no_batch(tmp_path, monkeypatch):
    def capture(self):
        return {name: vars(self.position)[name] for name in ("batches", "length", "start")}

    monkeypatch.setattr(EpochIteration, "capture", capture)
    for wrapper in ("tqdm", "prefetch"):
        positions.check_resuming(tmp_path / wrapper, LOADERS["shared"], wrapper, [6])


def test_a_rollback_repeats_batches_and_another_loader_starts_again(tmp_path, capfd):
    loader = hvd.resumable(DataLoader(range(5)))
    state = State(tmp_path, loader=loader)
    seen = []
    for _ in range(2):
        for index, batch in state.enumerate(loader):
            seen.append(batch.item())
            assert index == seen[-1]
            if len(seen) == 2:
                state.commit()
            elif len(seen) == 4:
                state.restore()
    assert seen == [0, 1, 2, 3, 2, 3, 4, 0, 1, 2, 3, 4]
    state.restore()
    state.commit()  # before the restored position is used
    assert state.restore() and list(state.iterate(loader)) == [2, 3, 4]
    assert (len(state.iterate(loader)), state.iterate(loader).batch_size) == (5, 1)
    assert state.restore() and list(state.iterate("abcde")) == list("abcde")
    for _ in state.iterate("abc"):
        state.commit()
        break
    assert state.restore() and list(state.iterate("ab")) == list("ab")
    assert capfd.readouterr().err.count("starts again") == 2


@pytest.mark.parametrize("accumulated", [1, 4])
@pytest.mark.parametrize("skips", [False, True])
def test_skipping_the_finished_batches_again_is_an_error(tmp_path, restart, accumulated, skips):
    def train(last):
        loader = hvd.resumable(DataLoader(torch.ones(40, 1)))
        net = torch.nn.Linear(1, 1)
        sgd = torch.optim.SGD(net.parameters())
        state = State(tmp_path, net=net, sgd=sgd, loader=loader, done=0)
        state.restore()
        for x in islice(loader, state.done * skips, None):
            net(x).backward()
            state.done += 1
            if state.done % accumulated == 0:
                sgd.step()
            if state.done == last:
                state.commit()
                break
        return state.done

    train(12)
    restart()
    if skips:
        with pytest.raises(CheckpointError, match="skipped"):
            train(40)
    else:
        assert train(40) == 40


def test_a_loader_without_state_rejects_another_length_or_order(monkeypatch):
    def build(samples, seed):
        class Sampler(torch.utils.data.Sampler):
            def __iter__(self):
                return iter(random.Random(seed).sample(range(9), samples))

            def __len__(self):
                return samples

        return hvd.resumable(DataLoader(range(9), sampler=Sampler()))

    def resume(loader):
        loader.load_state_dict(saved)
        return list(loader)

    monkeypatch.setattr(order_checks, "are_judged", False)
    first = build(8, 0)
    batches = iter(first)
    next(batches), next(batches)
    saved = first.state_dict()
    assert resume(build(8, 0)) == list(batches)
    for changed in (9, 0), (8, 1):
        with pytest.raises(CheckpointError, match="MPIDL_ACCEPT_RESTART"):
            resume(build(*changed))
    monkeypatch.setenv("MPIDL_ACCEPT_RESTART", "1")
    assert len(resume(build(9, 0))) == 9


@pytest.mark.parametrize(
    ("build", "postponed"),
    [(lambda: "a", []), (lambda: "ab", [1]), (LOADERS["resumable"], [3]), (LOADERS["stream"], [3])],
)
def test_a_stop_in_the_last_step_waits_for_the_end_of_the_epoch(build, postponed, tmp_path):
    batches = State(tmp_path).enumerate(build())
    assert [index for index, _ in batches if not hvd.should_stop(after=0)] == postponed
    assert hvd.should_stop(after=0)


def test_no_commit_can_skip_a_part_of_an_item(tmp_path, restart):
    state = State(tmp_path)
    with pytest.raises(SystemExit):
        try:
            for _ in state.loop("ab", after=0):
                with pytest.raises(ConfigError, match="body"):
                    state.commit()
                list(state.iterate("xy"))
        finally:
            assert state.commit() == list_checkpoints(tmp_path)[-1]
    with pytest.raises(ConfigError, match="after an exception"):
        state.commit()
    with pytest.raises(ConfigError, match="one loop"):
        state.loop("ab")
    restart()
    state = State(tmp_path)
    try:
        for item in state.loop("ab", every_steps=1):
            assert [item, *state.iterate("xy")] == ["a", "y"]
            for _ in state.iterate("xy"):  # a restart would give its position to the first call
                with pytest.raises(ConfigError, match="body"):
                    state.commit()
            raise Killed
    except Killed:
        with pytest.raises(ConfigError, match="after an exception"):
            state.commit()
    assert list_numbers(tmp_path) == [1]
    state.commit()  # as after `break`
    assert list(State(tmp_path).loop("abc")) == ["b", "c"]


def test_bad_weights_displace_no_good_commit(tmp_path, context):
    model = torch.nn.Linear(1, 1)
    state = State(tmp_path, keep=1, model=model)
    assert not state.restore()
    for value, step, kept in [
        (1, 9, [9]),
        (2, 2, [2]),
        (np.inf, None, [2, 3]),
        (np.nan, None, [2, 3]),
    ]:
        model.bias.data.fill_(value)
        assert state.commit(step).exists() and list_numbers(tmp_path) == kept
    list_checkpoints(tmp_path)[0].write_bytes(b"damaged")
    assert state.restore() and model.bias.item() == 2
    with pytest.raises(CheckpointError, match="network"):
        State(tmp_path, network=model).restore()
    save(tmp_path, 7, context)
    with pytest.raises(CheckpointError, match="not written by a loop") as caught:
        state.restore()
    assert caught.value.agreed


def test_state_that_cannot_be_saved_is_named(tmp_path, capfd):
    loader = hvd.share_batches(DataLoader(range(2)))
    state = State(tmp_path)
    state.restore()
    late = torch.Generator()
    for _ in loader:
        state.commit()
    assert capfd.readouterr().err.count("within an epoch") == 1
    torch.rand(1, generator=late)
    with pytest.raises(CheckpointError, match="changes late"):
        state.commit()
    state.unlisted = mutex = threading.Lock()
    with pytest.raises(CheckpointError, match="unlisted"):
        state.commit()
    with pytest.raises(CheckpointError, match="mutex"):
        State(tmp_path).loop("a", variables=lambda: mutex)


def test_other_rank_counts_share_values_but_not_random_numbers(tmp_path, monkeypatch, capfd):
    def run(context):
        thread.context = context
        generators = map(np.random.default_rng, (context.rank, 9))
        state = State(
            tmp_path, value=None, **dict(zip(["local", "common"], generators, strict=True))
        )
        if not state.restore():
            state.value = context.rank
            state.local.random()
            state.common.random()
            state.commit()
        return state.value, state.local.random(), state.common.random()

    thread = threading.local()
    monkeypatch.setattr("mpidl.torch.state.loop_context", lambda: thread.context)
    saved = on_ranks(2, run)
    assert on_ranks(2, run) == saved and "warning" not in capfd.readouterr().err
    assert on_ranks(1, run) == saved[:1] and "rank 0's local, value\n" in capfd.readouterr().err
    values, local, common = zip(*on_ranks(4, run), strict=True)
    assert (set(values), set(common)) == ({0}, {saved[0][2]})
    assert local[:2] == (saved[0][1], saved[1][1]) and len(set(local)) == 4


def test_only_periodic_commits_are_written_in_the_background(tmp_path, monkeypatch):
    def write(*arguments, background, original=CommitWriter.write):
        modes.append(background)
        original(*arguments, background=background)

    modes = []
    monkeypatch.setattr(CommitWriter, "write", write)
    monkeypatch.setattr("mpidl.torch.resume.writer.SMALL", 0)
    state, reader = (State(tmp_path, done=0) for _ in range(2))
    state.commit()
    for item in state.loop(range(3), every_steps=1):
        assert reader.restore() and reader.done == item
        state.done += 1
    assert modes == [False, True, True, False]


def test_another_task_of_a_sweep_may_read_but_not_train(tmp_path, monkeypatch):
    def check(folder, *, will_train, accepts):
        if will_train:
            raise ConfigError("another task")

    State(tmp_path).commit()
    monkeypatch.setattr("mpidl.launch.identity.check_identity", check)
    assert State(tmp_path).restore()
    with pytest.raises(ConfigError, match="another task"):
        State(tmp_path).loop("a")


@pytest.mark.parametrize("shift", [0, 1])
def test_a_replay_notices_other_batches(shift, tmp_path):
    batches = torch.arange(6).reshape(3, 2)
    state = State(tmp_path)
    for _ in state.iterate(list(batches)):
        state.commit()
        break
    state.restore()
    order_checks.clear()
    assert len(list(state.iterate(list(batches + shift)))) == 2
    assert list(order_checks) == [shift == 0]


def test_a_pass_after_the_loop_commits_nothing(tmp_path):
    state = State(tmp_path)
    assert [*state.loop("a", every_steps=1), *state.iterate("xyz")] == list("axyz")
    assert list_numbers(tmp_path) == [1]
