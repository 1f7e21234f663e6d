"""Keeps the code with which a job has begun, so that each of its attempts runs the same program."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from mpidl.base.files import sharedfs, write_atomically
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import ignoring_all_but_outages, try_twice
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.errors import UNDECODABLE
from mpidl.launch import identity
from mpidl.launch.identity import Sources, read_sources
from mpidl.launch.settings import ScriptLaunch
from mpidl.launch.supervisor.notes import JobNotes

NAME = ".mpidl-code"  # in the run directory of a job that `mpidl submit` has not started


class StoredCode(msgspec.Struct, frozen=True):
    """A script and its local imports, and the job that runs them unless it is a submitted one."""

    sources: Sources = {}
    command: identity.RunCommand = identity.RunCommand()


def store_code(path: Path, stored: StoredCode) -> None:
    """Write a private file, since source code may hold secrets."""
    with suppress(OSError), write_atomically(path, durable=False, mode=0o600) as partial:
        partial.write_bytes(msgspec.json.encode(stored))


def _load_code(path: Path) -> StoredCode:
    with ignoring_all_but_outages(OSError, *UNDECODABLE):
        return decode_json(try_twice(lambda: sharedfs.read_current(path)), StoredCode)
    return StoredCode()


def pin_code(
    settings: ScriptLaunch, code: Sequence[str], run: Path
) -> tuple[identity.RunCommand, Sources]:
    """Return this job's command, and the original content of the files that were edited since.

    Args:
        code: The paths of the script and of its local imports, as they are now.
    """
    words = settings.script, *settings.arguments
    sources = read_sources(code)
    command = identity.identify_process(words, sources, settings)
    if not settings.is_python:
        return command, {}
    if settings.notes:  # all tasks of an array share the note
        stored = _load_code(JobNotes(settings.notes.removesuffix(f".{command.task}")).path("code"))
    else:
        stored = _load_code(run / NAME)
        before = stored.command
        if not (identity.is_restart(before, command) and identity.is_same_command(before, command)):
            stored = StoredCode(sources, command)
            store_code(run / NAME, stored)
    now = read_sources(list(stored.sources))
    edited = {path: text for path, text in stored.sources.items() if now.get(path, text) != text}
    if edited:
        logger.notice(
            f"this job keeps its original code, without the later edits of {list_names(edited)}; "
            "only a new job runs them"
        )
        command = identity.identify_process(words, stored.sources, settings)
    return command, edited
