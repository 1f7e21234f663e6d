"""Tracks the current phase of a run (forward, backward, checkpoint, ...) in this process.

The training loop calls `enter` a few times per step. The flight recorder and fault injection
register listeners. Without listeners, a call takes about 0.1 microseconds.

A program's own loop has no phases. It reports its steps and checkpoints to `loop_listeners`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from pathlib import Path

from mpidl.base.files.outages import count_waits

# Flight recorder files store indices into this tuple, so append new phases at the end. "reduce" is
# the communication not overlapped with the backward pass; "update" is the optimizer step.
PHASES = (
    *("setup", "read", "forward", "backward", "reduce", "evaluate", "checkpoint", "finish"),
    "update",
    "script",  # the own code of a script, between the other phases (`mpidl launch`)
)
Listener = Callable[[str, int], None]

# Process-wide, as MPI itself.
_phase, _step = PHASES[0], 0
_listeners: dict[str, tuple[Listener, ...]] = {}  # by phase
_progress = 0
# Called on one rank of a `ShardWriter` that appends: with "" when it resumes, and after each
# commit with a text that identifies the commit
commit_listeners: list[Callable[[str], None]] = []
# Stored in flight records, where `mpidl why` looks for it
ALL_ARRIVED = "all ranks are in this collective: messages are lost or very slow"


class LoopListener:
    """Receives the events of custom loops with mpidl's optimizers."""

    def on_step(self, optimizer: object, lr: object, number: int | None) -> None:
        """Handle a finished step.

        Args:
            optimizer: None if this rank has served or skipped the step.
            number: The finished steps of the whole loop, if mpidl counts them.
        """

    def on_resume(self, step: int) -> None:
        """Handle a restored checkpoint."""

    def on_save(self, path: Path) -> None:
        """Handle a complete checkpoint or model file, on the first rank that has written it."""


class InnerUpdates(threading.local):
    """A context in which updates are parts of a larger step, which is reported instead."""

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *error: object) -> None:
        self.depth -= 1


loop_listeners: list[LoopListener] = []
inner_updates = InnerUpdates()


def note_step(optimizer: object, lr: object, number: int | None = None) -> None:
    """Call `on_step` of the `loop_listeners`."""
    for listener in loop_listeners:
        listener.on_step(optimizer, lr, number)


def enter(phase: str, step: int | None = None) -> None:
    """Set the current phase and notify its listeners.

    Args:
        step: Step number, from 1. None keeps the current step.
    """
    global _phase, _step
    _phase = phase
    if step is not None:
        _step = step
    for listener in _listeners.get(phase, ()):
        listener(phase, _step)


def current() -> tuple[str, int]:
    """Return the current phase and step number."""
    return _phase, _step


def listen(listener: Listener, but: Collection[str] = ()) -> None:
    """Call `listener(phase, step)` on the training thread whenever a phase starts.

    Args:
        but: Phases to skip.
    """
    for phase in PHASES:
        if phase not in but:
            _listeners[phase] = (*_listeners.get(phase, ()), listener)


def forget(listener: Listener) -> None:
    """Remove a listener registered with `listen`."""
    for phase, listeners in _listeners.items():
        _listeners[phase] = tuple(other for other in listeners if other != listener)


def note_progress() -> None:
    """Record that a long task, such as checksumming a shard, has made progress. Thread-safe.

    The watchdog does not report a timeout while any rank of the job makes such progress.
    """
    global _progress
    _progress += 1


def progress() -> int:
    """Return a count that changes when `note_progress` is called, and during an outage."""
    return _progress + count_waits()
