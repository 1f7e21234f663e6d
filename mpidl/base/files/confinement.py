"""Confines the writes of a process and of its children with Landlock (Linux 5.19 and later)."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446  # on all architectures but Alpha
_SET_NO_NEW_PRIVS = 38
_QUERY_VERSION = 1
_PATH_BENEATH = 1
_WRITE_FILE = 1 << 1
_CHANGE_ENTRIES = 0x3FF0  # to remove, create, link and rename files and directories
_TRUNCATE = 1 << 14  # since version 3


def _call(number: int, *arguments: int | bytes | None) -> int:
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    return int(ctypes.CDLL(None).syscall(ctypes.c_long(number), *words))


def confine_writes(places: Iterable[str]) -> bool:
    """Let only these directories and files be changed. Return False if the kernel cannot do that.

    It applies to the calling thread, and to the threads and processes that it starts later.
    """
    version = _call(_CREATE_RULESET, None, 0, _QUERY_VERSION)
    if version < 2:  # version 1 forbids every rename between directories
        return False
    of_files = _WRITE_FILE | (_TRUNCATE if version >= 3 else 0)
    ruleset = _call(_CREATE_RULESET, struct.pack("=Q", of_files | _CHANGE_ENTRIES), 8, 0)
    if ruleset < 0:
        return False
    for place in places:
        with suppress(OSError):
            descriptor = os.open(place, os.O_PATH)
            rights = of_files | (_CHANGE_ENTRIES if Path(place).is_dir() else 0)
            _call(_ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
            os.close(descriptor)
    ctypes.CDLL(None).prctl(*map(ctypes.c_ulong, (_SET_NO_NEW_PRIVS, 1, 0, 0, 0)))
    is_confined = _call(_RESTRICT_SELF, ruleset, 0) == 0
    os.close(ruleset)
    return is_confined
