"""The first step of a job waits only for its own files."""

import threading
from contextlib import closing

import numpy as np
import pytest

from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.errors import DataError

VALUES = np.arange(90, dtype="f4").reshape(45, 2)


@pytest.fixture
def reader(tmp_path, context, monkeypatch):
    monkeypatch.setattr("mpidl.data.loading.loader.STAGE_SAMPLES", 5)
    source = source_from_arrays({"x": VALUES}, "values")
    write_dataset(source, tmp_path / "data", WriteOptions(9), context, lambda count: None)
    with Reader(tmp_path / "data") as opened:
        yield opened


@pytest.mark.parametrize("window", [None, 6])
@pytest.mark.parametrize(("order", "first"), [("blocks", 0), ("uniform", 0), ("blocks", 2)])
def test_stages_deliver_the_samples_of_each_batch(reader, window, order, first):
    with closing(Loader(reader, LaneSampler(45, 4, window=window, order=order))) as loader:
        for epoch, step in [(0, first), (1, 0)]:
            seen = []
            for batch in loader.epoch(epoch, step):
                np.testing.assert_array_equal(batch.arrays["x"], VALUES[batch.samples])
                seen += batch.samples.tolist()
            assert len(set(seen)) == 45 - 4 * step


def test_the_first_batch_waits_for_no_other_and_a_later_error_is_raised(reader, monkeypatch):
    has_first_batch, read, counts = threading.Event(), reader.read_into, []

    def read_only_once(pieces, *arguments, **options):
        if counts:
            has_first_batch.wait(60)
            raise DataError("unreadable")
        counts.append(sum(stop - start for start, stop in pieces))
        read(pieces, *arguments, **options)

    monkeypatch.setattr(reader, "read_into", read_only_once)
    with closing(Loader(reader, LaneSampler(45, 4))) as loader:
        batches = loader.epoch(0)
        assert next(batches).count == counts[0] == 4
        has_first_batch.set()
        with pytest.raises(DataError, match="unreadable"):
            next(batches)
