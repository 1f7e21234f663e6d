"""The loader never deadlocks with its prefetch threads."""

from __future__ import annotations

import gc
import threading
from contextlib import closing

from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.staging.store import Store, describe_original
from mpidl.data.storage.staged_copy import NodeCopy
from mpidl.errors import DataError
from tests.support.threads import TIMEOUT, Pause, in_thread


def test_collecting_an_abandoned_epoch_does_not_wait_for_its_reads(make_dataset):
    """The collector can run in a prefetch thread, which would then wait for itself."""
    pause = Pause()

    class SlowReader(Reader):
        def read(self, pieces, *args, **kwargs):
            if pieces[0][0] != 0:
                pause()
            return super().read(pieces, *args, **kwargs)

    sampler = LaneSampler(50, 2, window=1, shuffle=False)
    with SlowReader(make_dataset(50)[0]) as reader, closing(Loader(reader, sampler)) as loader:
        cycle = [loader.epoch(0)]
        cycle.append(cycle)
        next(cycle[0])
        pause.wait_reached()
        del cycle
        try:
            in_thread(gc.collect).result(TIMEOUT / 2)
        finally:
            pause.resume.set()


def test_close_cancels_reads_that_wait_for_a_staged_copy(make_dataset, tmp_path, monkeypatch):
    """After an error, the rank that copies may stop while other ranks still prefetch."""
    folder, _ = make_dataset(50)
    reservation = Store(str(tmp_path / "local")).hold(describe_original(str(folder)))
    waiting, wait_pieces = threading.Event(), NodeCopy.wait_pieces

    def announce(self, pieces):
        waiting.set()
        wait_pieces(self, pieces)

    class StagedReader(Reader):
        def read(self, pieces, *args, **kwargs):
            if pieces[0][0] != 0:
                reservation.copy.wait(0, 0, 1)  # nothing is being copied
            return super().read(pieces, *args, **kwargs)

    monkeypatch.setattr(NodeCopy, "wait_pieces", announce)
    with StagedReader(folder) as reader:
        loader = Loader(reader, LaneSampler(50, 2, window=1, shuffle=False))
        epoch = loader.epoch(0)
        next(epoch)
        assert waiting.wait(TIMEOUT)
        try:
            in_thread(loader.close).result(TIMEOUT / 2)
        finally:
            reservation.copy.fail(DataError("the test is over", remedy="none"))
            reservation.release()
