"""Verifies the restarts of a script that writes and loads checkpoints with its own code.

The signs of a checkpoint are a call of an optimizer's `state_dict`, and a write of weights through
PyTorch or safetensors. Only rank 0 takes part, since most scripts save on that rank alone.
"""

from __future__ import annotations

import atexit
import glob
import os
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from mpidl.base.files import partial_path
from mpidl.base.files.decoding import decode_json
from mpidl.base.patches.imports import after_import
from mpidl.base.patches.loaders import LoaderBatch, observe_loaders
from mpidl.base.patches.replace import SAVE_OBJECT, SAVE_TENSORS, AttributePatch
from mpidl.base.usercode.inspection import items_of
from mpidl.errors import UNDECODABLE, MpidlError
from mpidl.launch.observer import count_jobs, note_verified_step, report_finding
from mpidl.launch.steps import count_callers
from mpidl.launch.verify.history import CheckpointFingerprint, FingerprintHistory
from mpidl.migrations.stamps import add_version, read_versioned

if TYPE_CHECKING:
    from torch.optim import Optimizer

NAME = "fingerprints.json"
POSITIONS = 4  # checkpoints whose sample position is kept
MAX_ITEMS = 64  # of a saved container, that are searched for an optimizer
EARLIER_RUNS = 20  # that are searched for the checkpoints of a script that is started again by hand
_UNREADABLE = (OSError, MpidlError, *UNDECODABLE)
_active: ScriptVerification | None = None


def verify_restarts(run: Path, step: int) -> None:
    """Record the checkpoints of this process, and verify its restart. Call it on rank 0.

    Args:
        step: The step from which the job is expected to resume.
    """

    def start(_: object) -> None:
        global _active
        _active = ScriptVerification(run, step)

    after_import("torch", start)


def active_verification() -> ScriptVerification | None:
    """Return what `verify_restarts` has started in this process, if anything."""
    return _active


class ScriptVerification:
    """Keeps the fingerprints of a script's checkpoints in its run directory.

    Attributes:
        is_paused: Whether `State` or a callback is saving, which take their own fingerprints.
    """

    def __init__(self, run: Path, step: int) -> None:
        from mpidl.launch.verify.fingerprints import find_dropped_scores
        from mpidl.launch.verify.samples import SampleVerifier
        from mpidl.launch.verify.verifier import ExpectedRestart, RestartVerifier

        self.is_paused = False
        self.verifier = RestartVerifier(self._watch, self.store)
        self._path = run / NAME
        self._process = os.getpid()
        self._thread: int | None = None  # which trains
        self._copied_at: int | None = None  # the latest step with a call of `state_dict`
        self._samples = SampleVerifier(_report_samples, self.store)
        self._reads_batches = True
        self.verifier.on_step = self._after_step
        self.verifier.on_checkpoint = self._add_position
        with suppress(MpidlError):  # this version of PyTorch has other iterators
            observe_loaders(self._note_batch)
        restart = ExpectedRestart(
            is_possible_only=count_jobs(run) < 2,
            further_parts=find_dropped_scores,
            on_verdict=self._resume,
        )
        if not restart.is_possible_only:
            self.verifier.expect(_read_history(run), step, restart)
        elif (earlier := _find_earlier_run(run)) is not None:
            self.verifier.expect(_read_history(earlier), 0, restart)

    def _after_step(self) -> None:
        self._samples.note_step()
        self.verifier.require_restored()

    def _note_batch(self, batch: LoaderBatch) -> None:
        if self._reads_batches and os.getpid() == self._process:
            try:
                self._samples.note_batch(batch)
            except Exception:  # an unusual batch or sampler leaves the order unverified
                self._reads_batches = False

    def _add_position(self, checkpoint: CheckpointFingerprint) -> None:
        for earlier in self.verifier.history.checkpoints[:-POSITIONS]:
            earlier.samples = None
        checkpoint.samples = self._samples.describe() if self._reads_batches else None

    def _resume(self, step: int | None, source: CheckpointFingerprint | None) -> None:
        if step is not None:
            note_verified_step(step)
        self._samples.expect(None if source is None else source.samples, step)

    def store(self) -> None:
        """Write the history. It is not synced to disk: its loss only means "not verified"."""
        if os.getpid() == self._process:
            with suppress(OSError):
                unfinished = partial_path(self._path)
                unfinished.write_bytes(msgspec.json.encode(add_version(self.verifier.history)))
                unfinished.replace(self._path)

    def _watch(self, optimizer: Optimizer) -> bool:
        if count_callers("mpidl.train"):  # mpidl's trainer saves and checks its own state
            return False
        if self._thread is None:
            self._observe(SAVE_OBJECT, self._is_checkpoint)
            after_import("safetensors.torch", lambda _: self._observe(SAVE_TENSORS, bool))
            atexit.register(self._note_exit)
        self._thread = threading.get_ident()
        optimizer.register_state_dict_pre_hook(self._note_copy)
        return True

    def _is_training_thread(self) -> bool:
        """Return False in a background writer, whose state may be several steps old."""
        return (os.getpid(), threading.get_ident()) == (self._process, self._thread)

    def _observe(self, patch: AttributePatch, is_checkpoint: Callable[[object], bool]) -> None:
        with suppress(MpidlError):  # this version of the library writes in another way
            original = patch.current()

            @wraps(original)
            def write(*args: Any, **options: Any) -> Any:
                if not args or self.is_paused or not self._is_training_thread():
                    return original(*args, **options)
                with self.verifier.guarded():
                    if is_checkpoint(args[0]):
                        self.verifier.note_save()
                result = original(*args, **options)
                with self.verifier.guarded():
                    self._note_written(args[0])
                return result

            patch.replace_permanently(write)

    def _note_written(self, value: object) -> None:
        for checkpoint in self.verifier.history.checkpoints[-1:] if self.verifier.is_saving else ():
            before = checkpoint.is_written, checkpoint.has_optimizer
            checkpoint.is_written = True
            checkpoint.has_optimizer |= _holds_optimizer(value)
            if before != (True, checkpoint.has_optimizer):
                self.store()

    def _is_checkpoint(self, value: object) -> bool:
        from mpidl.launch.verify.fingerprints import holds_weights

        if count_callers("torch.distributed.checkpoint"):  # which saves tensor by tensor
            return not self.verifier.is_saving
        return holds_weights(value, self.verifier.optimizers)

    def _note_copy(self, optimizer: Optimizer) -> None:
        step = self.verifier.step
        if self.is_paused or step == self._copied_at or not self._is_training_thread():
            return
        # A script may read its learning rate from `state_dict()` in every step.
        if step - 1 != self._copied_at and not self.verifier.is_saving:
            self.verifier.note_save()
        self._copied_at = step

    def _note_exit(self) -> None:
        """Record the state once more: the script may have swapped its weights back after a save."""
        if self.verifier.is_saving and self._is_training_thread():
            self.verifier.note_save()

    def finish(self) -> None:
        """Report the sample order of a restart, if the job was too short to decide it."""
        if os.getpid() == self._process:
            self._samples.finish()


def _holds_optimizer(value: object, depth: int = 3) -> bool:
    """Return whether a saved value contains an optimizer's `state_dict`."""
    if isinstance(value, dict) and "param_groups" in value:
        return True
    items = islice(items_of(value), MAX_ITEMS if depth else 0)
    return any(_holds_optimizer(item, depth - 1) for _, item in items)


def _report_samples(text: str, is_warning: bool) -> None:
    report_finding(text, is_warning=is_warning, field="samples")


def _read_history(run: Path) -> FingerprintHistory:
    try:
        return FingerprintHistory.decode(read_versioned(run / NAME))
    except _UNREADABLE:
        return FingerprintHistory()


class _Command(msgspec.Struct, frozen=True):
    name: str
    arguments: list[str]


class _RunConfig(msgspec.Struct, frozen=True):
    script: _Command


def _read_command(run: Path) -> _Command:
    return decode_json(read_versioned(run / "config.json"), _RunConfig).script


def _find_earlier_run(run: Path) -> Path | None:
    """Return the latest default run directory with fingerprints of this script.

    Of several, one whose arguments are all repeated is preferred, as in the tasks of a sweep.
    """
    if not (match := re.fullmatch(r"(.+)-\d{8}-\d{6}.*", run.name)):
        return None
    candidates = []
    with suppress(*_UNREADABLE):
        command = _read_command(run)
        for path in sorted(run.parent.glob(f"{glob.escape(match[1])}-*/{NAME}"))[-EARLIER_RUNS:]:
            earlier = _read_command(path.parent)
            if earlier.name == command.name:
                candidates.append((set(earlier.arguments) <= set(command.arguments), path.parent))
    return max(candidates)[1] if candidates else None
