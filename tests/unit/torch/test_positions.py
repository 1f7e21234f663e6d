"""An epoch continues at any batch, and is replayed only if no state holds its position."""

from copy import deepcopy
from itertools import chain, count

import pytest

torch = pytest.importorskip("torch")

import mpidl.torch as hvd  # noqa: E402
from mpidl.errors import CheckpointError  # noqa: E402
from mpidl.torch.batches.order import order_checks  # noqa: E402
from mpidl.torch.batches.weights import WeightedEpoch, batch_weights  # noqa: E402
from mpidl.torch.resume import sources  # noqa: E402
from mpidl.torch.resume.loaders import LoaderStates  # noqa: E402
from mpidl.torch.resume.position import EpochPosition, Epochs  # noqa: E402
from mpidl.torch.resume.variables import LoopVariables  # noqa: E402
from tests.support.pytorch import positions  # noqa: E402
from tests.support.pytorch.loops import world  # noqa: E402, F401
from tests.support.pytorch.positions import DataLoader, tqdm  # noqa: E402


class Job:
    """The parts of `State` that follow a loader, with checkpoints in memory."""

    def __init__(self, build, saved=None):
        sources._loaders.clear()
        order_checks.clear()
        torch.manual_seed(0)
        self.loader = build()
        self.warnings = []
        order_checks.are_judged = True  # as by State
        self.epochs = Epochs(self.warnings.append)
        self.states = LoaderStates(self.warnings.append)
        if saved:
            position, states, generator = deepcopy(saved)
            self.states.restore(states)
            torch.set_rng_state(generator)
            self.epochs.restore(EpochPosition(**position), self.states.saved)

    def run(self, wrap=lambda loader: loader):
        """Return the steps of an epoch, and a checkpoint after each."""
        steps = []
        saved = []
        generators = {"torch": torch.default_generator}
        pairs = self.epochs.iterate(wrap(self.loader), generators.copy, LoopVariables(None), bool)
        for index, batch in pairs:
            steps.append((index, torch.as_tensor(batch).tolist(), torch.rand(1).item()))
            parts = self.epochs.capture(), self.states.capture(()), torch.get_rng_state()
            saved.append(deepcopy(parts))
        return steps, saved

    def has_warned(self, term):
        return any(term in text for text in self.warnings)


class Late:
    """Has no state before its first iteration, and no position."""

    def __iter__(self):
        self.seed = 5
        return iter(torch.randperm(4))

    def state_dict(self):
        return {"seed": self.seed}

    def load_state_dict(self, state):
        vars(self).update(state)


class LatePosition(Late):
    def __iter__(self):
        self.seed = getattr(self, "seed", 0)
        while self.seed < 4:
            self.seed += 1
            yield self.seed


class Reading(positions.Positioned):
    """Counts the batches that it reads, and forgets its position when an iterator is closed."""

    reads = 0

    def __iter__(self):
        try:
            for batch in super().__iter__():
                self.reads += 1
                yield batch
        finally:
            self.position = 0

    def state_dict(self):
        return {"position": self.position}


class ReadingAhead(tqdm):
    def __iter__(self):
        yield from list(self.iterable)


def shuffled(size=4):
    return DataLoader(range(size), shuffle=True)


def legacy():
    loader = hvd.share_batches(shuffled())
    loader.legacy_seeds = True
    return loader


BUILDERS = {
    "plain": shuffled,
    "range": lambda: range(4),
    "resumable": lambda: hvd.resumable(shuffled()),
    "shared": lambda: hvd.share_batches(shuffled()),
    "legacy": legacy,
    "epoch": positions.EpochCounter,
    "seeding": positions.Seeding,
    "reading": Reading,
    "late": Late,
    "late position": LatePosition,
}
WRAPPERS = {
    "bare": lambda loader: loader,
    "tqdm": lambda loader: tqdm(tqdm(loader, disable=True), disable=True),
    "ahead": lambda loader: ReadingAhead(loader, disable=True),
}


@pytest.mark.parametrize("name", BUILDERS)
def test_an_epoch_continues_after_one_or_two_restarts(name):
    build = BUILDERS[name]
    for wrapper, wrap in WRAPPERS.items():
        expected, checkpoints = Job(build).run(wrap)
        # After one batch, nothing shows yet whether a late state holds the position.
        for done in range(1 + ((name, wrapper) == ("late", "bare")), 4):
            job = Job(build, checkpoints[done - 1])
            steps, later = job.run(wrap)
            assert steps == expected[done:] and False not in order_checks
            discards = (
                name == "plain" or wrapper == "ahead" or (wrapper == "tqdm" and "late" in name)
            )
            assert (job.has_warned("discarding"), len(job.warnings)) == (discards, discards)
            if name == "reading":
                assert job.loader.reads == (4 - done if wrapper == "bare" and done > 1 else 4)
            assert Job(build, later[0]).run(wrap)[0] == expected[done + 1 :]


@pytest.mark.parametrize("has_states", [False, True])
def test_a_checkpoint_without_sample_seeds_keeps_its_seeds(has_states):
    expected, checkpoints = Job(legacy).run()
    position, states, generator = checkpoints[1]
    position = {name: position[name] for name in ("batches", "length", "start")}
    job = Job(BUILDERS["shared"], (position, states if has_states else None, generator))
    assert job.run()[0] == expected[2:] and job.loader.legacy_seeds
    assert set(order_checks) == {None}


class Counting(Late):
    """Has a state that changes in each batch, but holds no position."""

    seed = 0

    def __init__(self, batches):
        self.batches = batches

    def __len__(self):
        return 5

    def __iter__(self):
        for batch in self.batches:
            self.seed += 1
            yield batch


class Continuing(Counting):
    def __iter__(self):
        while self.seed < len(self.batches):
            self.seed += 1
            yield self.batches[self.seed - 1]


@pytest.mark.parametrize(("batches", "delivered"), [(torch.arange(5), 0), (range(5), 5)])
def test_a_state_that_only_looks_like_a_position_is_refused(batches, delivered, monkeypatch):
    expected, checkpoints = Job(lambda: Counting(batches)).run()
    job = Job(lambda: Counting(batches), checkpoints[1])
    taken = []
    with pytest.raises(CheckpointError, match="state_dict"):
        taken += job.epochs.iterate(job.loader, dict, LoopVariables(None), bool)
    assert len(taken) == delivered
    for name in ("state_dict", "load_state_dict"):  # the remedy
        monkeypatch.delattr(Late, name)
    assert Job(lambda: Counting(batches), checkpoints[1]).run()[0] == expected[2:]


@pytest.mark.parametrize("batches", [torch.ones(5), torch.arange(6)], ids=["equal", "longer"])
def test_equal_batches_and_an_estimated_length_are_not_refused(batches):
    expected, checkpoints = Job(lambda: Continuing(batches)).run()
    assert Job(lambda: Continuing(batches), checkpoints[1]).run()[0] == expected[2:]


def test_batches_that_a_wrapper_hides_from_the_replay_are_not_skipped_silently():
    class Wrapper(list):
        def __iter__(self):
            return iter(job.loader)

    job = Job(lambda: Continuing(range(5)))
    checkpoint = job.run(lambda _: Wrapper(range(5)))[1][1]
    job = Job(lambda: Continuing(range(5)), checkpoint)
    job.loader.load_state_dict({"seed": 2})  # as `State` does with an object that it was given
    with pytest.raises(CheckpointError, match="twice"):
        job.run(lambda _: Wrapper(range(5)))


def test_a_wrapped_loader_that_began_in_the_middle_of_its_epoch_continues():
    job = Job(Reading)
    job.loader.position = 1
    expected, checkpoints = job.run(WRAPPERS["tqdm"])
    assert Job(Reading, checkpoints[1]).run(WRAPPERS["tqdm"])[0] == expected[2:]


@pytest.mark.parametrize("name", ["plain", "resumable", "reading"])
def test_another_loader_starts_again(name):
    saved = Job(BUILDERS[name]).run()[1][1]
    job = Job(lambda: shuffled(5), saved)
    assert [step[0] for step in job.run()[0]] == list(range(5))
    assert job.has_warned("starts again") and list(order_checks) == [False]


def test_replayed_batches_do_not_count_for_the_loss_weights(monkeypatch):
    def uneven_batches():
        epoch = WeightedEpoch(0, 2, True, [3] * 3)
        for batch in range(3):
            batch_weights.start_batch(epoch, 3)
            yield batch

    monkeypatch.setattr(batch_weights, "_epochs", [])
    saved = Job(uneven_batches).run()[1][1]
    assert batch_weights.consume(is_mean=True, is_applied=True)  # three batches for one gradient
    assert len(Job(uneven_batches, saved).run()[0]) == 1
    assert not batch_weights.consume(is_mean=True, is_applied=True)


def test_a_loader_starts_again_without_its_previous_wrapper():
    saved = Job(BUILDERS["resumable"]).run(chain)[1][1]
    job = Job(BUILDERS["resumable"], saved)
    assert len(job.run()[0]) == 4 and job.has_warned("starts again")


def test_a_state_is_loaded_if_a_replay_does_not_reproduce_it():
    class Unseeded(Reading):
        def __iter__(self):
            self.epoch = self.epoch or next(entropy)
            return super().__iter__()

        def state_dict(self):
            return {"position": self.position, "epoch": self.epoch}

    entropy = count(1)
    for wrap, done in [(WRAPPERS["bare"], 1), (WRAPPERS["tqdm"], 2)]:
        expected, checkpoints = Job(Unseeded).run(wrap)
        assert Job(Unseeded, checkpoints[done - 1]).run(wrap)[0] == expected[done:]
