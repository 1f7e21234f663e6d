"""Evaluation reads its next batch while the current batch is in use."""

from __future__ import annotations

from threading import Event

from mpidl.data import Reader
from mpidl.data.loading.read_ahead import read_ahead
from mpidl.errors import DataError
from tests.support.raising import raises
from tests.support.threads import TIMEOUT


def test_one_batch_is_read_in_advance_and_its_error_waits_for_its_turn(make_dataset):
    started = [Event() for _ in range(4)]

    def read(low, high):
        started[low].set()
        if low == 2:
            raise DataError("is damaged", file="a.h5")
        return reader.read([(low, high)])

    with Reader(make_dataset()[0]) as reader:
        batches = read_ahead(reader, read, [(0, 1), (1, 2), (2, 3)])
        for index in range(2):
            assert next(batches)["label"].tolist() == [index]
            assert started[index + 1].wait(TIMEOUT) and not started[index + 2].is_set()
        with raises(DataError, file="a.h5"):
            next(batches)
