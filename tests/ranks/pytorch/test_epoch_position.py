"""A resumed epoch has the batches of the uninterrupted one, whatever wraps the loader."""

import copy
import pickle

import pytest

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.errors import CheckpointError  # noqa: E402
from mpidl.torch.resume.position import EpochIteration  # noqa: E402
from tests.support.pytorch.datasets import Augmented, Counting  # noqa: E402
from tests.support.pytorch.loops import shared_folder, world  # noqa: E402, F401
from tests.support.pytorch.positions import (  # noqa: E402
    CUSTOM,
    LOADERS,
    WRAPPERS,
    BatchCounter,
    DataLoader,
    Scaling,
    attempt,
    check_resuming,
    for_training,
)

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore:.*(worker processes|fork)"),
    pytest.mark.ci,
]


@pytest.mark.ci("shared-tqdm-True")
@pytest.mark.slow
@pytest.mark.parametrize("is_given", [True, False])
@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("loader", LOADERS)
def test_a_wrapped_loader_resumes_exactly(loader, wrapper, is_given, shared_folder, capfd):
    check_resuming(shared_folder, LOADERS[loader], wrapper, is_given=is_given)
    printed = capfd.readouterr().err
    assert wrapper not in ("bare", "tqdm") or "discarding" not in printed


@pytest.mark.core("seeding-bare")
@pytest.mark.slow
@pytest.mark.parametrize("wrapper", ["bare", "tqdm"])
@pytest.mark.parametrize("loader", CUSTOM)
def test_a_custom_state_resumes_with_and_without_a_position(loader, wrapper, shared_folder):
    check_resuming(shared_folder, CUSTOM[loader], wrapper, (1, 2, 5))


@pytest.mark.slow
def test_a_state_that_only_looks_like_a_position_is_refused(shared_folder):
    attempt(shared_folder / "default", BatchCounter, "bare", 2)
    with pytest.raises(CheckpointError, match="state_dict"):
        attempt(shared_folder / "default", BatchCounter, "bare")
    check_resuming(shared_folder / "wrapped", BatchCounter, "tqdm", [2])


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", ["tqdm", "prefetch"])
def test_a_position_of_version_3_loses_no_batch(wrapper, shared_folder, monkeypatch):
    def capture(self):
        return {name: vars(self.position)[name] for name in ("batches", "length", "start")}

    arguments = shared_folder, LOADERS["shared"], wrapper
    expected = attempt(*arguments)
    monkeypatch.setattr(EpochIteration, "capture", capture)
    attempt(*arguments, 6)
    assert attempt(*arguments) == expected


def numbered(folder):
    loader = hvd.share_batches(DataLoader([n // 4 for n in range(20)], 4))
    return loader, hvd.State(folder, loader=loader)


def test_a_restored_loader_continues(shared_folder):
    loader, state = numbered(shared_folder)
    for batch in loader:
        if batch[0] == 1:
            state.commit()
    state.restore()
    assert [batch[0] for batch in loader] == [2, 3, 4]


def test_a_rollback_repeats_the_batches_since_the_commit(shared_folder):
    loader, state = numbered(shared_folder)
    seen = []
    for _ in range(2):
        for index, batch in state.enumerate(loader):
            assert batch[0] == index
            seen.append(index)
            if len(seen) == 2:
                state.commit()
            elif len(seen) == 4:
                state.restore()
    assert seen == [0, 1, 2, 3, 2, 3, 4, 0, 1, 2, 3, 4]


def read(loader, number=None):
    if number is not None:
        torch.manual_seed(number)
    return torch.cat(list(loader)).tolist()


@pytest.mark.parametrize("share", [hvd.share_batches, for_training])
def test_passes_with_the_same_seed_have_the_same_noise(share):
    loader = share(DataLoader(Augmented(), 6))
    passes = [read(loader, number) for number in (7, 8, None, 7)]
    restarted = share(DataLoader(Augmented(), 6))
    restarted.load_state_dict(loader.state_dict())
    passes.append(read(restarted, 8))
    assert [passes.index(samples) for samples in passes] == [0, 1, 2, 0, 1]


def test_a_validation_seed_does_not_freeze_the_augmentation_of_training():
    training = for_training(DataLoader(Augmented(), 6))
    first, second = (hvd.share_batches(DataLoader(Augmented(), 6)) for _ in range(2))
    before, after = ([read(first, 7), read(second), read(training)] for _ in range(2))
    assert before[:2] == after[:2] and before[2] != after[2]


def test_a_subclass_with_a_state_keeps_its_preprocessing():
    loader = for_training(Scaling(torch.ones(12), 4))
    assert [batch[0] for batch in loader] == [1, 2, 3]
    loader.load_state_dict({"seen": 7})
    assert [batch[0] for batch in loader] == [8, 9, 10]


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))])
@pytest.mark.parametrize("dataset", [Augmented, Counting])
@pytest.mark.parametrize("share", [hvd.share_batches, hvd.resumable])
def test_a_used_loader_can_be_pickled(share, dataset, clone):
    loader = share(DataLoader(dataset(), 6))
    read(loader)
    assert read(clone(loader)) == read(loader)
