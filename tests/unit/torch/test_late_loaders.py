"""`State` resumes a loader that the script creates after `restore`, or stops."""

import gc
import threading

import pytest

from mpidl.errors import CheckpointError

torch = pytest.importorskip("torch")

from mpidl.torch import State, resumable  # noqa: E402


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 6

    def __getitem__(self, index):
        return index + torch.rand(())


def create_loader(kind=torch.utils.data.DataLoader):
    return resumable(kind(Noisy(), 2, shuffle=True))


def with_loop(state, epochs):
    loader = create_loader()
    for _ in state.loop(range(epochs)):
        state.seen += torch.cat(list(loader)).tolist()


def by_hand(state, epochs):
    loader = create_loader()
    while len(state.seen) < 6 * epochs:
        state.seen += torch.cat(list(loader)).tolist()
        state.commit()


def in_each_epoch(state, epochs):
    while len(state.seen) < 6 * epochs:
        loader = create_loader()
        state.seen += torch.cat(list(loader)).tolist()
        state.commit()


@pytest.mark.parametrize("script", [with_loop, by_hand, in_each_epoch])
def test_the_samples_are_those_of_the_uninterrupted_run(tmp_path, script, capfd):
    def run_job(name, epochs):
        gc.collect()  # the loaders and the lock of the previous job
        torch.manual_seed(0)
        state = State(tmp_path / name, seen=[])
        state.restore()
        script(state, epochs)
        return state.seen

    assert [run_job("parts", epochs) for epochs in (2, 3, 5)][-1] == run_job("whole", 5)
    assert "warning" not in capfd.readouterr().err


def test_a_subclass_whose_state_cannot_be_saved_is_an_error(tmp_path):
    class Locking(torch.utils.data.DataLoader):
        def state_dict(self):
            return {"lock": threading.Lock()}

        def load_state_dict(self, state):
            pass

    loader = create_loader(Locking)
    state = State(tmp_path, loader=loader)
    list(loader)
    with pytest.raises(CheckpointError, match="Locking"):
        state.commit()
