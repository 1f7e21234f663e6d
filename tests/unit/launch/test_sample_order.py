"""A restart that repeats samples gets a warning, and a correct one never does."""

from contextlib import ExitStack
from itertools import chain, count, islice, pairwise

import msgspec
import pytest

torch = pytest.importorskip("torch")

from mpidl.base.patches import replace  # noqa: E402
from mpidl.base.patches.loaders import observe_loaders  # noqa: E402
from mpidl.launch.verify.history import SamplePosition  # noqa: E402
from mpidl.launch.verify.samples import SampleVerifier  # noqa: E402

data = torch.utils.data
ROWS = torch.arange(1.0, 65)[:, None]
EPOCH = 16


class Stream(data.IterableDataset):
    def __init__(self, start=0, period=10**6):
        self.start = start
        self.period = period

    def __iter__(self):
        return (float(n % self.period) for n in count(self.start))


class Virtual(data.Dataset):
    """Its samples do not depend on the index."""

    def __init__(self, seed):
        self.generator = seeded(seed)

    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.rand(2, generator=self.generator)


def seeded(seed):
    return torch.Generator().manual_seed(seed)


def shuffled(seed):
    return data.DataLoader(ROWS, 4, shuffle=True, generator=seeded(seed))


def ordered(epoch):
    return data.DataLoader(ROWS, 4)


def drawn(seed):
    return data.DataLoader(ROWS, 4, sampler=data.RandomSampler(ROWS, True, 4000, seeded(seed)))


def epochs(make, step, length=EPOCH):
    """Yield the batches from a step on, by discarding the earlier ones of its epoch."""
    batches = chain.from_iterable(map(make, count(step // length)))
    yield from islice(batches, step % length, None)


def validating(step):
    for batch in epochs(shuffled, step):
        list(ordered(0))
        yield batch


def by_sampler(step):
    yield from data.DataLoader(ROWS, 4, sampler=range(step % EPOCH * 4, 64))
    yield from epochs(ordered, 0)


CORRECT = {
    "shuffled": lambda step: epochs(shuffled, step),
    "unshuffled": lambda step: epochs(ordered, step),
    "full batch": lambda step: epochs(lambda _: data.DataLoader(ROWS, 64), step, 1),
    "reads ahead": lambda step: pairwise(epochs(shuffled, step)),
    "accumulates": lambda step: zip(*[epochs(shuffled, 3 * step)] * 3, strict=True),
    "short epochs": lambda step: epochs(lambda e: islice(shuffled(e), 3), step, 3),
    "validates": validating,
    "sampler": by_sampler,
    "stream": lambda step: data.DataLoader(Stream(4 * step), 4),
    "cyclic stream": lambda step: data.DataLoader(Stream(4 * step, 64), 4),
    "replacement": drawn,
    "virtual": lambda step: epochs(lambda e: data.DataLoader(Virtual(100 * step + e), 4), 0),
}
WRONG = {
    "same seed": lambda step: epochs(shuffled, 0),
    "unshuffled": lambda step: epochs(ordered, 0),
    "skips in another order": lambda step: epochs(lambda e: shuffled(e + step), step),
    "stream": lambda step: data.DataLoader(Stream(), 4),
    "replacement": lambda step: drawn(0),
}


@pytest.fixture
def restart(monkeypatch):
    """Return a function that restarts a script from each saved step, and returns the findings."""

    def run(script, saves, overrun):
        findings = []
        saved = None
        for first, last in pairwise([0, *saves, saves[-1] + 40]):
            verifier = SampleVerifier(lambda text, _: findings.append(text), lambda: None)
            with ExitStack() as patches:
                monkeypatch.setattr(replace, "_permanent", patches)
                observe_loaders(verifier.note_batch)
                for step, _ in zip(range(first, last + overrun), script(first), strict=False):
                    if step == first > 0:
                        verifier.expect(saved, first)
                    verifier.note_step()
                    if step + 1 == last:
                        saved = verifier.describe()
            verifier.finish()
            saved = msgspec.json.decode(msgspec.json.encode(saved), type=SamplePosition | None)
        return findings

    return run


@pytest.mark.core("shuffled-4", "unshuffled-0")
@pytest.mark.slow
@pytest.mark.parametrize("overrun", [0, 1, 4])
@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_script_gets_no_warning(restart, name, overrun):
    for saves in (5, 16, 17), (6, 15, 32), (14, 21, 31), (16, 24):
        findings = restart(CORRECT[name], saves, overrun)
        assert len(findings) == len(saves) and "NOT" not in str(findings), (saves, findings)
    if overrun == 4 and name in ("shuffled", "unshuffled", "stream", "reads ahead", "validates"):
        assert "matches" in restart(CORRECT[name], [21], overrun)[0]


@pytest.mark.parametrize("overrun", [0, 2, 4])
@pytest.mark.parametrize("name", WRONG)
def test_repeated_samples_get_a_warning(restart, name, overrun):
    for step in 6, 24:
        assert "NOT" in restart(WRONG[name], [step], overrun)[-1], step


@pytest.mark.parametrize("overrun", [0, 4])
def test_a_new_epoch_may_have_an_earlier_order(restart, overrun):
    (finding,) = restart(WRONG["same seed"], [2 * EPOCH], overrun)
    assert "not verified" in finding
