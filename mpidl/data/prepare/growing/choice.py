"""Decides whether samples are written directly into a shard, or first into a journal."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from mpidl.data.prepare.writer import WriteOptions
from mpidl.storage import current_operation

DIRECT_BYTES = 4 << 20  # fewer bytes of a rank between two commits do not deserve a file


@dataclass
class WritePathChoice:
    """The facts on which the choice depends. Only `is_encrypted` changes, and only to True."""

    options: WriteOptions
    is_requested: bool = False
    is_signed: bool = False
    is_encrypted: bool = False

    @property
    def obstacle(self) -> str:
        """The feature that needs the journal, or ""."""
        if self.options.shared:
            return "shared=True"  # a rank's offset depends on the final counts of all ranks
        if self.options.compression:
            return "compression"  # an offset depends on all earlier bytes
        if self.is_encrypted:
            return "encryption"  # one process writes a sealed file
        if self.is_signed:
            return "signed commits"  # the signature lists the SHA-256 of each whole file
        return ""

    @property
    def allows_direct(self) -> bool:
        """Whether any samples can bypass the journal."""
        return self.is_requested and not self.obstacle

    def is_direct(self, size: int) -> bool:
        """Return whether `size` bytes of uncommitted samples bypass the journal."""
        return self.allows_direct and size >= DIRECT_BYTES

    def advise(self, folder: Path, sample_bytes: int) -> None:
        """Note once that the option has no effect, or that it would help."""
        if self.is_requested and self.obstacle:
            current_operation().note(
                f"direct=True has no effect with {self.obstacle}: the samples of {folder} pass "
                "through a journal"
            )
        elif not (self.is_requested or self.obstacle) and sample_bytes >= DIRECT_BYTES:
            current_operation().note(
                "ShardWriter(direct=True) writes such large samples several times as fast, and "
                "from all ranks"
            )
