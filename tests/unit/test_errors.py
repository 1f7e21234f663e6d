"""Errors say what, where and what to do, and survive the way to other ranks."""

from __future__ import annotations

import errno
import pickle
import re
from pathlib import Path

import pytest

from mpidl.base.messages import MessageText, Option
from mpidl.comm.objects import ErrorRecord, pack, unpack
from mpidl.errors import CollectiveError, DataError, MpidlError, unreadable, wrap
from mpidl.importers.planning.isolation import run_apart
from tests.support.raising import raises


def test_a_copy_keeps_what_is_not_replaced() -> None:
    error = CollectiveError("broken", where="file.h5", remedy="mend it", agreed=True)
    copy = error.replace(where="rank 1, file.h5")
    assert type(copy) is CollectiveError and copy.agreed
    assert str(copy) == "rank 1, file.h5: broken\n  what to do: mend it"
    assert not error.replace(agreed=False).agreed


def test_a_pickled_error_is_whole() -> None:
    error = pickle.loads(pickle.dumps(MpidlError("a", where="b", remedy="c", agreed=True)))
    assert (error.what, error.where, error.remedy, error.agreed) == ("a", "b", "c", True)


def test_foreign_errors_name_the_activity() -> None:
    assert re.search("ValueError: odd.*testing", wrap(ValueError("odd"), "testing").what)
    assert "global_batch" in wrap(MemoryError(), "testing").remedy
    assert "smaller model" in wrap(MemoryError(), "trying the module").remedy


FIELDS = {"setting": "data.train", "file": "a.csv", "column": "age", "option": "--label"}
REMEDY = MessageText("add ", Option("--missing", "mean"))


@pytest.mark.parametrize(
    "send",
    [
        lambda error: error.replace(agreed=True),
        lambda error: pickle.loads(pickle.dumps(error)),
        lambda error: unpack(pack(ErrorRecord.of(error)), ErrorRecord).error(),
    ],
    ids=["replace", "pickle", "record"],
)
def test_fields_and_references_are_kept(send) -> None:
    error = DataError("broken", remedy=REMEDY, **FIELDS).with_rank(2)
    with raises(DataError, where="rank 2, data.train", rank=2, **FIELDS) as caught:
        raise send(error)
    assert str(caught.value) == str(error)
    assert caught.value.remedy.parts == REMEDY.parts


def test_fields_are_kept_across_a_fork() -> None:
    def fail():
        raise DataError("broken", remedy=REMEDY, **FIELDS)

    with raises(DataError, **FIELDS) as caught:
        run_apart(fail, "a.csv")
    assert caught.value.remedy.parts == REMEDY.parts


def test_where_defaults_to_setting_file_or_option() -> None:
    assert MpidlError("x", **FIELDS).where == "data.train"
    assert MpidlError("x", file=Path("a.csv"), option="--label").where == "a.csv"
    assert MpidlError("x", column="age", option="--label").where == "--label"
    assert MpidlError("x", where="line 3", **FIELDS).where == "line 3"
    assert str(MpidlError("x", where="", **FIELDS).replace(agreed=True)) == "x"


def test_replace_sets_fields_but_keeps_a_location() -> None:
    assert MpidlError("x").replace(file=Path("a.csv")).where == "a.csv"
    error = MpidlError("x", where="line 3").with_rank(1).replace(**FIELDS)
    assert error.where == "rank 1, line 3"
    assert {name: getattr(error, name) for name in FIELDS} == FIELDS
    assert error.replace(where="line 4").where == "line 4"


def test_os_errors_provide_the_file() -> None:
    error = wrap(FileNotFoundError(errno.ENOENT, "missing", "a.csv"), "testing")
    assert (error.file, error.where) == ("a.csv", "")
    assert wrap(OSError(errno.EBADF, "closed", 7), "testing").file == ""
    assert unreadable(errno.EACCES, "a.csv").file == "a.csv"


def test_raises_compares_fields() -> None:
    with pytest.raises(AssertionError), raises(DataError, file=Path("b.csv")):
        raise DataError("broken", file="a.csv")
