"""Worker processes, and how their batches reach the rank."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.data import LaneSampler
from mpidl.data.custom.dataset import CustomDataset
from mpidl.data.custom.reader import CustomReader, ReadJob
from mpidl.data.custom.workers import receive_result, send_result
from mpidl.data.loading.custom import CustomLoader
from mpidl.errors import DataError
from tests.jobs.helpers import wait_until
from tests.support.raising import raises

torch = pytest.importorskip("torch")


class Calls:
    def __init__(self, function):
        self.function = function

    def __len__(self):
        return 64

    def __getitem__(self, index):
        return self.function(index)


def open_reader(function, workers):
    return CustomReader(CustomDataset(Calls(function), "calls", collate=list), workers=workers)


def read_all(reader, count=64):
    jobs = (ReadJob([np.array([index])]) for index in range(count))
    return [batch[0] for (batch,) in reader.stream(jobs)]


def test_tensors_arrive_with_their_values_strides_and_alignment():
    grid = torch.arange(24.0).view(2, 3, 4)
    tensors = [grid.movedim(0, 2), grid[:, ::2, 1], grid.bfloat16(), grid > 3, grid[0, 0, 1]]
    tensors += [grid[:0], grid[0].expand(2, 3, 4), torch.arange(1 << 18), grid.to_sparse()]
    for sent in tensors, tensors[:3]:  # mapped, and copied
        left, right = socket.socketpair()
        with left, right:
            send_result(left, {"tensors": sent, "array": np.arange(3), "text": "a"})
            received = receive_result(right)
        torch.testing.assert_close(received["tensors"], sent, rtol=0, atol=0)
        assert received["tensors"][0].stride() == sent[0].stride()
        assert not any(tensor.data_ptr() % 64 for tensor in received["tensors"][:3])
        received["array"] += 1  # a step may overwrite its batch


def test_workers_do_not_share_the_offsets_of_open_files(tmp_path):
    (tmp_path / "bytes").write_bytes(bytes(range(64)))
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("x", data=np.arange(64), chunks=(2,), compression="gzip")
    with open(tmp_path / "bytes", "rb", 0) as raw, h5py.File(tmp_path / "x.h5") as file:
        raw.seek(10)
        with closing(open_reader(lambda index: (raw.read(1)[0], file["x"][index]), 2)) as reader:
            assert read_all(reader) == [(10 + index // 2, index) for index in range(64)]
        assert (raw.tell(), file["x"][5]) == (10, 5)


def test_workers_read_the_next_epoch_ahead_and_only_once(tmp_path):
    def record(index):
        with open(tmp_path / "reads", "ab") as file:
            file.write(bytes([index]))

    with closing(CustomLoader(open_reader(record, 1), LaneSampler(64, 16), 1)) as loader:
        for epoch in range(2):
            assert len(list(loader.epoch(epoch))) == 4
            reads = 64 * (epoch + 1) + 2 * 16
            wait_until(lambda reads=reads: (tmp_path / "reads").stat().st_size >= reads)
    assert (tmp_path / "reads").stat().st_size == reads


def test_workers_survive_stop_signals_and_end_with_their_reader():
    with closing(open_reader(lambda index: os.getpid(), 1)) as reader:
        (pid,) = read_all(reader, 1)
        for number in signal.SIGTERM, signal.SIGUSR1, signal.SIGINT:
            os.kill(pid, number)
        assert read_all(reader, 1) == [pid]
    assert not Path(f"/proc/{pid}").exists()


def test_a_batch_that_cannot_be_pickled_is_an_error():
    reader = open_reader(lambda index: lambda: index, 1)
    with closing(reader), raises(DataError, setting="data.workers"):
        read_all(reader)


@pytest.mark.slow
def test_a_busy_worker_dies_with_its_killed_rank():
    program = """
import os, time
from tests.unit.data.custom.test_workers import open_reader, read_all
read_all(open_reader(lambda index: print(os.getpid(), flush=True) or time.sleep(1000), 1))
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as rank:
        assert int(rank.stdout.readline()) != rank.pid
        rank.kill()
        rank.communicate(timeout=100)  # the pipe stays open as long as the worker lives
