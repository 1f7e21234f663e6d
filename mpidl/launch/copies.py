"""Warns if the ranks of a PyTorch script do not communicate, and train equal copies of a model."""

from __future__ import annotations

import hashlib
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from mpidl.base.accelerator.gpus import current_gpu
from mpidl.base.files import sharedfs
from mpidl.base.log import logger
from mpidl.launch.ending import claim_file
from mpidl.launch.remedies import advise_connecting, is_connected

if TYPE_CHECKING:
    from torch.optim import Optimizer

FIRST_CALLS = 10  # of any optimizer, after each of which its weights are digested


class EqualCopiesWatch:
    """Compares the weights of ranks 0 and 1 once, through files in the folder of the job.

    The comparison follows the first optimizer calls, or the end of a shorter script. If the weights
    have not changed by then, calls 16, 32, 64 and so on are digested until they do. No rank waits:
    each writes its digest and then looks for the other, so the later rank finds both.

    Attributes:
        is_active: Whether the comparison is still to come.
    """

    def __init__(self, job: Path, rank: int, ranks: int) -> None:
        self.is_active = rank < 2 <= ranks
        self._job = job
        self._rank = rank
        self._calls = 0
        self._before = ""
        self._has_changed = False
        self._history = hashlib.sha256()

    def before_step(self, optimizer: Optimizer) -> None:
        """Digest the weights before an update, until one has changed them."""
        if self._is_due() and not self._has_changed:
            self._before = self._digest(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Digest the weights after an update, and compare them once enough calls have passed."""
        if self._is_due():
            digest = self._digest(optimizer)
            self._history.update(digest.encode())
            if digest and self._before and digest != self._before:
                self._has_changed = True
            self._before = ""
        self._calls += 1
        if self._calls >= FIRST_CALLS:
            self.compare()

    def compare(self) -> None:
        """Warn if the weights have changed, and equal the weights of the other rank."""
        if not (self.is_active and self._has_changed):
            return
        self.is_active = False
        if is_connected():
            return
        digest = self._history.digest()
        with suppress(OSError):
            claim_file(self._job / f"weights-{self._rank}", digest)
            other = sharedfs.read_current(self._job / f"weights-{1 - self._rank}")
            if other == digest and claim_file(self._job / "weights-reported", b""):
                logger.warning(
                    "ranks 0 and 1 train equal copies of the model, and so repeat the same work: "
                    "the script uses neither a process group nor MPI\n"
                    f"  what to do: {advise_connecting()}"
                )

    def _is_due(self) -> bool:
        call = self._calls + 1
        return call <= FIRST_CALLS or call.bit_count() == 1

    def _digest(self, optimizer: Optimizer) -> str:
        """Return the digest of an optimizer's weights, or end the watch if there can be none."""
        with suppress(Exception):  # unusual parameters must not end the job
            if not (is_connected() or _is_capturing()):
                from mpidl.launch.verify.fingerprints import digest_weights  # imports PyTorch

                return digest_weights(optimizer).read()
        self.is_active = False
        return ""


def _is_capturing() -> bool:
    """Return whether a CUDA graph is being captured, during which no tensor may be read."""
    gpu = current_gpu()
    if gpu is None or gpu.type != "cuda":
        return False
    return bool(sys.modules["torch"].cuda.is_current_stream_capturing())
