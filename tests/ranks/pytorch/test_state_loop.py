"""A script with `State.loop` that is stopped or killed in any step ends as if it had not been."""

import signal
from itertools import count
from types import SimpleNamespace

import pytest

from mpidl.errors import CheckpointError, ConfigError

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.torch import state as saving  # noqa: E402
from tests.support.pytorch.datasets import Augmented, Counting, by_index  # noqa: E402
from tests.support.pytorch.loops import shared_folder, world  # noqa: E402, F401
from tests.support.pytorch.restarts import (  # noqa: E402
    Killed,
    restart,  # noqa: F401
)
from tests.support.pytorch.state import parameters_of, seed  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.filterwarnings("ignore:.*lr_scheduler"), pytest.mark.ci]
nn, data, schedulers = torch.nn, torch.utils.data, torch.optim.lr_scheduler


def stop():
    if hvd.rank() == hvd.size() - 1:
        signal.raise_signal(signal.SIGUSR1)


def kill():
    raise Killed


def build(dataset):
    seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    is_stream = isinstance(dataset, Counting)
    loader = data.DataLoader(dataset, 4 if is_stream else 6, shuffle=not is_stream)
    return model, optimizer, hvd.use_all_ranks(model, optimizer, loader, quiet=False)


def epochs(folder, tick, dataset=Augmented, *, within=True, start=0):
    """Accumulate gradients, step a scheduler before each epoch, and sum the loss of an epoch."""
    model, optimizer, loader = build(dataset())
    decay, run = schedulers.ExponentialLR(optimizer, 0.5), SimpleNamespace(means=[])
    state = hvd.State(folder, model=model, optimizer=optimizer, decay=decay, ignore=["tick"])
    for epoch in state.loop(range(start, 3), variables=lambda: run.means, every_steps=1):
        if epoch:
            decay.step()
        total, seen = 0.0, 0
        batches = state.enumerate(loader, 1, variables=lambda: (total, seen))  # noqa: B023
        for number, x in batches if within else enumerate(loader, 1):
            loss = model(x[:, -4:]).square().mean()
            loss.backward()
            total, seen = total + loss.item() * number, seen + 1
            if number != 1:
                optimizer.step()
                optimizer.zero_grad()
            tick()
        run.means.append(total / seen)
    return parameters_of(model), run.means


def steps(folder, tick):
    """Cycle over a loader, with a prefetched batch in a local variable."""
    model, optimizer, loader = build(data.Subset(Augmented(), range(18)))  # even parts
    batches = (batch for _ in count() for batch in loader)
    x = next(batches)
    state = hvd.State(folder, model=model, optimizer=optimizer, loader=loader, ignore=["tick"])
    for _ in state.loop(range(9), variables=lambda: x, every_steps=2):  # noqa: B023
        optimizer.zero_grad()
        model(x[:, -4:]).square().mean().backward()
        x = next(batches)
        optimizer.step()
        tick()
    return parameters_of(model)


SCRIPTS = {
    "epochs": epochs,
    "whole epochs": lambda *arguments: epochs(*arguments, within=False),
    "stream": lambda *arguments: epochs(*arguments, Counting),
    "steps": steps,
}


def at(step, event):
    ticks = count(1)
    return lambda: next(ticks) == step and event()


@pytest.mark.ci("epochs")
@pytest.mark.slow
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_loop_resumes_exactly_after_signals_and_kills(name, shared_folder, restart, capfd):
    script, folder = SCRIPTS[name], shared_folder / "parts"
    expected = script(shared_folder / "whole", lambda: None)
    for step in (1, 2):  # while gradients accumulate, and in an epoch's last step
        with pytest.raises(SystemExit) as raised:
            script(folder, at(step, stop))
        assert raised.value.code == hvd.STOPPED
        del raised
        restart()
    with pytest.raises(Killed):
        script(folder, at(4, kill))
    assert script(folder, lambda: None) == expected
    assert script(folder, kill) == expected  # nothing is left to do
    assert "warning" not in capfd.readouterr().err


@pytest.mark.parametrize(("event", "error"), [(stop, SystemExit), (kill, ConfigError)])
def test_a_commit_in_a_finally_block_skips_no_batch(event, error, shared_folder, restart):
    def script(folder, tick):
        model, optimizer, loader = build(Augmented())
        state = hvd.State(folder, model=model, optimizer=optimizer, ignore=["tick"])
        try:
            for _ in state.loop(range(2), every_steps=1):
                for x in state.iterate(loader):
                    optimizer.zero_grad()
                    model(x[:, -4:]).square().mean().backward()
                    optimizer.step()
                    tick()
        finally:
            state.commit()
        return parameters_of(model)

    expected = script(shared_folder / "whole", lambda: None)
    with pytest.raises(error):
        script(shared_folder / "parts", at(2, event))
    restart()
    assert script(shared_folder / "parts", lambda: None) == expected


def test_a_range_that_the_script_has_moved_continues_from_the_commit(shared_folder):
    expected = epochs(shared_folder / "whole", lambda: None, within=False)
    with pytest.raises(Killed):
        epochs(shared_folder / "parts", at(6, kill), within=False)
    assert epochs(shared_folder / "parts", lambda: None, within=False, start=2) == expected


def test_mistakes_are_rejected(shared_folder):
    state = hvd.State(shared_folder)
    with pytest.raises(ConfigError, match="lambda"):
        state.loop(range(2), variables=lambda: shared_folder / "x")
    for _ in state.loop([0, 1]):
        with pytest.raises(ConfigError, match="body"):
            state.commit()
    with pytest.raises(ConfigError, match="one loop"):
        state.loop(range(2))
    with pytest.raises(CheckpointError, match="begin"):
        next(hvd.State(shared_folder).loop(count(1)))


def test_state_alone_leaves_signals_and_rejects_what_it_cannot_save(shared_folder):
    handler, model = signal.getsignal(signal.SIGUSR1), nn.Identity()
    model.state_dict = lambda: {"extra": object()}
    with pytest.raises(CheckpointError, match="extra"):
        hvd.State(shared_folder, unsavable=model)
    del model
    state = hvd.State(shared_folder)
    for _ in state.iterate([1, 2, 3]):
        state.commit()
        break
    assert state.restore() and list(state.iterate([1, 2, 3])) == [2, 3]
    assert signal.getsignal(signal.SIGUSR1) == handler


def test_should_stop_waits_for_the_end_of_an_epoch(shared_folder):
    state, answers = hvd.State(shared_folder), []
    hvd.should_stop()
    for batch in state.iterate([1, 2]):
        if batch == 2:
            stop()
        answers.append(hvd.should_stop())
    assert [*answers, hvd.should_stop()] == [False, False, True]


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_augmented_samples_do_not_depend_on_the_ranks():
    seed(0)
    shared, samples = hvd.share_batches(data.DataLoader(Augmented(), 7)), []
    for _ in range(2):
        samples.append(by_index(shared))
        torch.rand(hvd.size())  # dropout draws a number of values that depends on the ranks
    alone = hvd.resumable(data.DataLoader(Augmented(), 7), seed=shared.state_dict()["seed"])
    for local in samples:
        assert local.items() <= by_index(alone).items()
    assert samples[0] != samples[1]


def test_a_stream_that_differs_between_ranks_is_not_split():
    if hvd.size() == 1:
        pytest.skip("needs several ranks")
    stream = Counting()
    stream.epoch = hvd.rank()
    with pytest.raises(ConfigError, match="same"):
        list(hvd.share_batches(data.DataLoader(stream, 4)))


def test_a_state_of_version_2_continues_with_the_seeds_of_its_release(shared_folder, monkeypatch):
    def read(until=None, *, is_old=False, folder="parts"):
        seed(hvd.rank())
        loader = hvd.share_batches(data.DataLoader(Augmented(), 4, shuffle=True))
        loader.legacy_seeds = is_old
        state = hvd.State(shared_folder / folder, epoch=0, seen=[])
        state.restore()
        while state.epoch < 2:
            for batch in state.iterate(loader):
                state.seen.append(batch.tolist())
                if len(state.seen) == until:
                    return state.commit()
            state.epoch += 1
        return state.seen

    def select_old(step, entries, *arguments, select=saving.files.select_share):
        added = saving.LOADERS, saving.LOOP, saving.SHARDS, saving.FINGERPRINT
        return select(
            step, {n: entry for n, entry in entries.items() if n not in added}, *arguments
        )

    with monkeypatch.context() as patch:
        patch.setattr(saving.files, "VERSION", 2)
        patch.setattr(saving.files, "select_share", select_old)
        read(2, is_old=True)
    read(8)
    assert read() == read(is_old=True, folder="whole") != read(folder="new")
