"""Runs a function in a child process, so that an HDF5 crash on a forged file is survivable."""

from __future__ import annotations

import json
import os
import signal
import traceback
from collections.abc import Callable
from typing import Any

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.comm.objects import ErrorRecord
from mpidl.errors import DataError, MpidlError, wrap


def run_apart(function: Callable[[], dict[str, Any]], where: str) -> dict[str, Any]:
    """Call `function` in a forked child and return its JSON-serializable result.

    Must be called before the process starts threads.

    Raises:
        MpidlError: `function` raised an error, or the child crashed or was killed.
    """
    receiver, sender = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(receiver)
        _answer(function, sender)
    os.close(sender)
    with os.fdopen(receiver, "rb") as stream:
        raw = stream.read()
    _, status = os.waitpid(child, 0)
    if os.WIFSIGNALED(status):
        raise _killed(os.WTERMSIG(status), where)
    if not raw:
        raise DataError("the child process that read this file has failed", file=where)
    answer: dict[str, Any] = json.loads(raw)
    if "error" in answer:
        raise decode_tree(answer["error"], ErrorRecord).error()
    result: dict[str, Any] = answer["result"]
    return result


def _answer(function: Callable[[], dict[str, Any]], sender: int) -> None:
    """Call the function, send its result or error through the pipe, and exit."""
    status = 1
    try:
        try:
            answer: dict[str, Any] = {"result": function()}
        except Exception as error:
            if not isinstance(error, (MpidlError, OSError, MemoryError)):
                traceback.print_exc()
            known = wrap(error, "reading data")
            answer = {"error": msgspec.to_builtins(ErrorRecord.of(known))}
        with os.fdopen(sender, "wb") as stream:
            stream.write(json.dumps(answer).encode())
        status = 0
    finally:
        os._exit(status)


def _killed(number: int, where: str) -> DataError:
    if number == signal.SIGKILL:
        return DataError(
            "the child process that read this file was killed",
            file=where,
            remedy="look at fewer samples: the process may have run out of memory",
        )
    return DataError(
        f"HDF5 crashed while reading it ({signal.Signals(number).name}): it is damaged or forged",
        file=where,
        remedy="copy the file again from where it was made, or create it again",
    )
