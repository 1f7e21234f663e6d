"""The part of the callbacks for Lightning and transformers that depends on neither library.

A checkpoint is a directory `checkpoint-STEP`. Each rank first writes the state that the library
omits. The library then writes its own files, the last of which marks the directory as complete.
The ranks communicate through `torch.distributed`, so MPI is not needed.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as c10d

from mpidl import launch
from mpidl.adapter.snapshot import codec
from mpidl.base.accelerator.checksums import HostChecksums
from mpidl.base.files import sharedfs, write_file
from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.base.patches.workers import shield_workers
from mpidl.comm.signals import StopRequest
from mpidl.errors import STOPPED, CheckpointError, ConfigError, MpidlError
from mpidl.launch.identity import check_identity, is_script_changed, record_checkpoint
from mpidl.torch.resume.interval import CommitInterval
from mpidl.torch.resume.verification import LoopVerification, NanWatch
from mpidl.torch.trainers.damage import is_library_file_damaged, is_rank_file_damaged

RANK_STATE_VERSION = 2  # version 1 has no fingerprint
_NAME = re.compile(r"checkpoint-(\d+)")
Method = Callable[..., Any]
_finished_folders: set[Path] = set()


def report(split: str, values: Mapping[str, Any]) -> None:
    """Add the numbers among a library's logged values to the run directory."""
    numbers = {
        name: value
        for name, value in values.items()
        if name != "split" and isinstance(value, Real | torch.Tensor)
    }
    if numbers:
        launch.log_metrics(split=split, **numbers)


class TrainerCheckpoints(ExitStack[bool | None]):
    """Schedules, finds and completes the checkpoints of one training run. Close it at the end.

    Args:
        is_complete: Returns whether the library has finished writing a checkpoint directory.
        device: The device of this rank's collectives.

    Attributes:
        dropped: The parts of the checkpoint that the library has not restored.
        is_edited: Whether the checkpoints were written with other code or arguments.
    """

    def __init__(
        self,
        folder: Path,
        is_complete: Callable[[Path], bool],
        device: Any,
        interval: CommitInterval,
    ) -> None:
        if folder in _finished_folders:
            raise ConfigError(
                "training would resume from the checkpoints of this program's previous training",
                file=folder,
                remedy="give each call of fit or train a folder of its own",
            )
        super().__init__()
        self.folder, self._interval = folder, interval
        self._is_complete, self._device = is_complete, device
        self._is_stopping = False
        self.dropped: list[str] = []
        is_distributed = c10d.is_available() and c10d.is_initialized()
        self.rank: int = c10d.get_rank() if is_distributed else 0
        self.size: int = c10d.get_world_size() if is_distributed else 1
        self._check_identity()
        self.is_edited = self._any_rank(self.rank == 0 and is_script_changed(folder))[0]
        shield_workers()
        self._signals = self.enter_context(StopRequest.installed())
        # The folder itself may get a model's config.json, as from `Trainer.save_model`.
        launch.observe(folder / "mpidl-run", self.rank, self.size, share=self._broadcast)

    def _check_identity(self) -> None:
        """Raise ConfigError on all ranks if the folder belongs to another task of a sweep."""
        problem = ""
        if self.rank == 0:
            try:
                check_identity(self.folder, will_train=True)
            except MpidlError as error:
                problem = str(error)
        if problem := self._broadcast(problem):
            raise ConfigError(problem, agreed=True)

    def wrap(self, owner: Any, method: str, wrapper: Callable[..., Any]) -> None:
        """Route one object's method through `wrapper(original, ...)` until the run ends."""
        original = getattr(owner, method)
        if method in vars(owner):
            self.callback(setattr, owner, method, original)
        else:
            self.callback(delattr, owner, method)
        setattr(owner, method, partial(wrapper, original))

    def _broadcast(self, text: str) -> str:
        message = [text]
        if self.size > 1:
            c10d.broadcast_object_list(message, device=self._device)
        return message[0]

    def _any_rank(self, *flags: bool) -> list[bool]:
        if self.size == 1:
            return list(flags)
        counts = torch.tensor(flags, dtype=torch.int32, device=self._device)
        c10d.all_reduce(counts)
        return list(map(bool, counts.tolist()))

    def path_of(self, step: int) -> Path:
        """Return the directory of the checkpoint after an optimizer step."""
        return self.folder / f"checkpoint-{step}"

    def complete(self) -> list[Path]:
        """Return the complete checkpoints, oldest first."""
        names = (_NAME.fullmatch(path.name) for path in self.folder.glob("checkpoint-*"))
        paths = map(self.path_of, sorted(int(name[1]) for name in names if name))
        return list(filter(self._is_complete, paths))

    def newest(self) -> Path | None:
        """Return the newest intact checkpoint that rank 0 sees, if there is one. Collective.

        Newer ones are renamed, so that they are neither overwritten nor counted as kept.

        Raises:
            CheckpointError: All checkpoints are damaged.
        """
        names = " ".join(path.name for path in self.complete()) if self.rank == 0 else ""
        paths = [self.folder / name for name in reversed(self._broadcast(names).split())]
        for index, path in enumerate(paths):
            sharedfs.refresh(self._rank_file(path))
            is_damaged = self.rank == 0 and any(map(is_library_file_damaged, path.iterdir()))
            if not self._any_rank(is_damaged or is_rank_file_damaged(self._rank_file(path)))[0]:
                for newer in paths[:index] if self.rank == 0 else ():
                    aside = newer.rename(
                        self.folder / f"damaged-{newer.name}-{os.urandom(2).hex()}"
                    )
                    self.warn(f"resuming from {path.name}, since a newer one is damaged: {aside}")
                return path
        if paths:
            remedy = "restore one from a backup, or move them away to start again"
            raise CheckpointError("all checkpoints are damaged", file=self.folder, remedy=remedy)
        return None

    def begin(
        self,
        step: int,
        module: torch.nn.Module,
        saved: dict[str, Any] | None,
        require_savable: Callable[[], None],
    ) -> None:
        """Record the optimizer step at which training begins, and verify it if it resumes.

        Args:
            saved: The result of `read_rank_state`, whose loaders are not restored yet.
            require_savable: Raises if this rank has state that a checkpoint would lose.
        """
        self._module = module
        self._require_savable = require_savable
        self._is_checked = False
        self._nan_watch = NanWatch(dict(module.named_parameters()))
        self._verification = LoopVerification(module.parameters)
        if saved is not None:
            self._verification.expect(saved.get("fingerprint"), self.rank, step, self.dropped)
        self._interval.restart(step)
        launch.note_resume(step)

    def is_due(self, step: int) -> bool:
        """Return whether to write a checkpoint after an optimizer step. Collective."""
        if step == self._interval.start:
            return False
        flags = self._signals.stop_requested, self._interval.has_passed(step)
        self._is_stopping, has_passed, has_failed = self._any_rank(
            *flags, self._verification.has_failed
        )
        if has_failed or not self._is_checked:
            self._check_state()
        return (self._is_stopping or has_passed) and self.may_save(step)

    def _check_state(self) -> None:
        """Raise on all ranks if one has failed to restore its state, or cannot save it."""
        self._is_checked = True
        error = None
        try:
            self._verification.require_restored()
            self._require_savable()
        except CheckpointError as caught:
            error = caught
        if self._any_rank(error is not None)[0]:
            remedy = "see the error of that rank"
            raise error or CheckpointError("another rank cannot save its state", remedy=remedy)

    def may_save(self, step: int) -> bool:
        """Return False, or exit if a stop was requested, if the weights are NaN. Collective."""
        self._check_state()
        has_nan, _ = self._nan_watch.examine(dict(self._module.named_parameters()))
        if not self._any_rank(has_nan)[0]:
            return True
        if self.rank == 0:
            self._nan_watch.warn("they are not saved")
        self._interval.restart(step)
        self._exit_if_stopping(step)
        return False

    def _rank_file(self, path: Path) -> Path:
        return path / f"mpidl-rank-{self.rank}-of-{self.size}.bin"

    def write_rank_state(self, step: int, state: dict[str, Any]) -> None:
        """Write this rank's `state`, and wait for all ranks."""
        path = self._rank_file(self.path_of(step))
        fingerprint = self._verification.capture(self.rank, HostChecksums(), step)
        state = state | {"version": RANK_STATE_VERSION, "fingerprint": fingerprint}
        sharedfs.refresh(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_file(path, codec.encode(state, "state").data)
        self._any_rank(False)

    def read_rank_state(self, path: Path) -> dict[str, Any] | None:
        """Return what `write_rank_state` wrote; None if a rank has no such file. Collective."""
        file = self._rank_file(path)
        if self._any_rank(not retrying(sharedfs.exists)(file))[0]:
            self.warn(
                f"{path} was not written by this callback on {self.size} rank(s), so training "
                "continues with other random numbers and possibly other batches"
            )
            return None
        content = np.frombuffer(sharedfs.read_current(file), np.uint8)
        device = None if self._device.type == "cpu" else self._device
        state: dict[str, Any] = codec.decode(content, str(file), device=device)
        if state["version"] > RANK_STATE_VERSION:
            raise CheckpointError("has a newer format", file=file, remedy="upgrade mpidl")
        return state

    def finish(self, step: int) -> None:
        """Record a complete checkpoint, and exit if a stop was requested. Collective."""
        self._any_rank(False)  # a rank that exits may make the launcher end those that still write
        self._interval.restart(step)
        if self.rank == 0:
            record_checkpoint(self.path_of(step), step)
            launch.note_checkpoint(self.path_of(step))
        self._exit_if_stopping(step)

    def _exit_if_stopping(self, step: int) -> None:
        if self._is_stopping:
            if self.rank == 0:
                logger.notice(f"stopped after step {step}; run the same command to resume")
            launch.note_stop()
            raise SystemExit(STOPPED)

    def end(self) -> None:
        """Record that training has ended, so that no later training of this process resumes it."""
        _finished_folders.add(self.folder)

    def warn(self, text: str) -> None:
        """Log a warning on rank 0."""
        if self.rank == 0:
            logger.warning(text)
