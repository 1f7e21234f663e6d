"""`State`: divided and background writes, NaN weights, and the verification of its restarts."""

import errno
import threading
from contextlib import suppress

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.file import writer as file_writer
from mpidl.errors import CheckpointError

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.base.accelerator.checksums import CRC_BLOCK, HostChecksums  # noqa: E402
from mpidl.torch.resume import files, writer  # noqa: E402
from tests.support.pytorch.loops import shared_folder, world  # noqa: E402, F401
from tests.support.pytorch.restarts import Killed, restart  # noqa: E402, F401

pytestmark = pytest.mark.mpi
data = torch.utils.data


@pytest.fixture
def before_write(monkeypatch):
    """Return a function that sets what happens before a rank writes its share."""
    original = file_writer.PendingBlocks.write

    def set_action(action):
        def write(*arguments):
            action()
            return original(*arguments)

        monkeypatch.setattr(file_writer.PendingBlocks, "write", write)

    return set_action


def large():
    return torch.zeros(writer.SMALL // 2)


@pytest.mark.ranks(2, 3)
def test_ranks_divide_replicated_arrays_and_keep_others(context, shared_folder):
    common = np.random.default_rng(0).integers(256, size=3 * CRC_BLOCK + 5, dtype=np.uint8)
    share = files.select_share(1, {"a": [common]}, {}, context, HostChecksums())
    assert abs(sum(p.values.size for p in share.pieces) - common.size / context.size) < 9000
    tensors = [torch.tensor(common) for _ in range(3)]
    tensors[2][CRC_BLOCK] += context.rank % 2
    state = hvd.State(shared_folder, tensors=tensors)
    state.commit()
    assert state.restore() and all(map(torch.equal, state.tensors, tensors))
    assert len({tensor.data_ptr() for tensor in (*tensors, *state.tensors)}) == 6


def test_periodic_commit_saves_a_copy_while_the_loop_continues(shared_folder, before_write):
    released = threading.Event()
    before_write(lambda: released.wait(60))
    state = hvd.State(shared_folder, values=large())
    with suppress(Killed):
        for step in state.loop(range(9), every_steps=2):
            state.values += 1
            if step == 2:
                assert not ckpt.list_checkpoints(shared_folder)
                released.set()
                raise Killed
    other = hvd.State(shared_folder, values=large())
    assert other.restore() and other.values.unique().tolist() == [2]


def test_failed_background_write_raises_on_all_ranks(shared_folder, before_write):
    def fail():
        if hvd.rank() == 1 and threading.current_thread() is not threading.main_thread():
            raise OSError(errno.ENOSPC, "full")

    before_write(fail)
    with pytest.raises(CheckpointError):
        list(hvd.State(shared_folder, values=large()).loop(range(3), every_steps=2))


def test_copy_that_does_not_fit_on_one_rank_is_not_made(shared_folder, before_write, monkeypatch):
    threads = set()
    before_write(lambda: threads.add(threading.current_thread()))
    if hvd.rank():
        monkeypatch.setattr("mpidl.data.loading.training.read_memory_limit", lambda: 1)
    list(hvd.State(shared_folder, values=large(), ignore=["threads"]).loop(range(3), every_steps=2))
    assert threads == {threading.main_thread()}


def test_nan_weights_do_not_displace_the_last_finite_checkpoint(shared_folder, capfd):
    model = torch.nn.Linear(1, 1)
    model.bias.data.fill_(torch.nan)  # unused from the start
    state = hvd.State(shared_folder, keep=1, model=model)
    for step in state.loop(range(5), every_steps=1):
        model.weight.data.fill_(torch.nan if step > 1 and hvd.rank() else step)
    assert state.commit().is_file()
    assert state.restore() and model.weight.item() == 1
    assert hvd.rank() or capfd.readouterr().err.count("NaN") == 1


class Deck:
    """Shuffles in place, counts its epochs, and creates an attribute in its first."""

    def __init__(self, convert):
        self.cards = convert(list(range(8)))
        self.epochs = 0

    def __len__(self):
        return 8

    def __iter__(self):
        self.epochs += 1
        self.cut = getattr(self, "cut", 0) + 1
        np.random.default_rng([self.epochs, self.cut]).shuffle(self.cards)
        yield from self.cards


def train(folder, loader, last=0, *, saves_optimizer=True):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    state = hvd.State(folder, model=model, adam=saves_optimizer and optimizer, seen=[])
    for _ in state.loop(range(3), every_steps=1):
        for x in state.iterate(loader):
            model(x[:, None].float()).sum().backward()
            optimizer.step()
            state.seen.append(x.tolist())
            if len(state.seen) == last:
                raise Killed
    return state.seen


@pytest.mark.ci("list")
@pytest.mark.slow
@pytest.mark.parametrize("convert", [list, np.array])
def test_sampler_with_state_in_its_attributes_resumes(convert, shared_folder, capfd):
    def loader():
        return data.DataLoader(range(8), 3, sampler=Deck(convert))

    plain = loader()
    expected = [x.tolist() for _ in range(3) for x in plain]
    for last in 2, 3, 4, 6:
        with pytest.raises(Killed):
            train(shared_folder, hvd.resumable(loader()), last)
    assert train(shared_folder, hvd.resumable(loader())) == expected
    assert hvd.rank() or capfd.readouterr().err.count("order match") == 4


@pytest.mark.core("resumable")
@pytest.mark.slow
@pytest.mark.parametrize("wrap", [hvd.resumable, list])
def test_restart_with_another_split_stops(wrap, shared_folder):
    def run(indices, last):
        loader = data.DataLoader(data.Subset(range(8), indices))
        train(shared_folder, wrap(loader), last, saves_optimizer=False)

    with pytest.raises(Killed):
        run([0, 1, 2], 2)
    with pytest.raises(CheckpointError, match="sample order NOT restored; weights, optimizer"):
        run([4, 1, 2], 3)
    assert len(ckpt.list_checkpoints(shared_folder)) == 1
