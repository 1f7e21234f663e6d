"""What a process of its own answers, also where it crashes."""

from __future__ import annotations

import errno
import os
import signal
from typing import Any

import pytest

from mpidl.errors import ConfigError, DataError, MpidlError, UnreadableError
from mpidl.importers.planning.isolation import run_apart
from tests.support.raising import raises

pytestmark = pytest.mark.ci


def test_the_result_is_that_of_the_function() -> None:
    here = os.getpid()
    found = run_apart(lambda: {"long": "x" * 300_000, "pid": os.getpid()}, "a.h5")
    assert len(found["long"]) == 300_000 and found["pid"] != here


@pytest.mark.parametrize("kind", [ConfigError, DataError, UnreadableError])
def test_errors_stay_what_they_are(kind: type[MpidlError]) -> None:
    fields = {"where": "a place", "remedy": "a remedy", "setting": "data.train"}
    fields |= {"file": "b.h5", "column": "x", "option": "--label"}

    def fail() -> dict[str, Any]:
        raise kind("what", **fields)

    with raises(kind, what="what", **fields):
        run_apart(fail, "a.h5")


def test_other_errors_are_those_of_mpidl_too(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(MpidlError, match="ZeroDivisionError"):
        run_apart(lambda: {"x": 1 // 0}, "a.h5")
    with pytest.raises(MpidlError, match=os.strerror(errno.ENOSPC)):
        run_apart(fill_the_disk, "a.h5")
    assert "Traceback" in capfd.readouterr().err


def fill_the_disk() -> dict[str, Any]:
    with open("/dev/full", "w") as file:
        file.write("x")
    return {}


@pytest.mark.parametrize(
    ("number", "words"), [(signal.SIGBUS, "SIGBUS"), (signal.SIGKILL, "killed")]
)
def test_a_crash_is_an_error(number: signal.Signals, words: str) -> None:
    def crash() -> dict[str, Any]:
        signal.signal(signal.SIGBUS, signal.SIG_DFL)  # pytest prints a trace for it
        os.kill(os.getpid(), number)
        return {}

    with pytest.raises(DataError, match=words) as caught:
        run_apart(crash, "a.h5")
    assert caught.value.file == "a.h5" and caught.value.remedy


def test_a_process_that_ends_without_an_answer() -> None:
    with raises(DataError, match="failed", file="a.h5"):
        run_apart(lambda: os._exit(0), "a.h5")
