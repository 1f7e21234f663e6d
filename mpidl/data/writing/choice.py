"""Decides whether samples are written directly into a shard, or first into a journal."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from mpidl.data.prepare.writer import WriteOptions
from mpidl.data.writing.records import SampleSchema
from mpidl.storage import current_operation

DIRECT_BYTES = 4 << 20  # fewer bytes of a rank between two commits do not deserve a file
SMALL_COMMIT_BYTES = 32 << 20  # of a rank; a series of smaller commits shares its files
SAMPLE_FACTOR = 4  # a further file is worth its large coordinates with so many times their bytes


@dataclass
class WritePathChoice:
    """The facts on which the choice depends. They are equal on all ranks in collective calls.

    Attributes:
        direct: The argument of `ShardWriter`.
        journal_bytes: So many uncommitted bytes go into the journal, because the latest commit was
            small. A commit that is written directly adds a file.
    """

    options: WriteOptions
    direct: bool | None = None
    is_signed: bool = False
    is_encrypted: bool = False
    journal_bytes: int = 0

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
        if self.options.file_sha256:
            return "file_sha256=True"  # the header, which is hashed first, is written last
        return ""

    def allows_direct(self, size: int) -> bool:
        """Return whether new samples can bypass the journal, if `size` bytes are uncommitted."""
        return self.direct is not False and not self.obstacle and size >= self.journal_bytes

    def note_commit(self, samples: int, schema: SampleSchema) -> None:
        """Expect the next commit to be like this one, in which no rank has more than `samples`."""
        limit = max(SMALL_COMMIT_BYTES, SAMPLE_FACTOR * schema.repeated_bytes)
        is_small = self.direct is None and samples * schema.sample_bytes < limit
        self.journal_bytes = limit if is_small else 0

    def advise(self, folder: Path) -> None:
        """Note once if `direct=True` has no effect."""
        if self.direct and self.obstacle:
            current_operation().note(
                f"direct=True has no effect with {self.obstacle}: the samples of {folder} pass "
                "through a journal"
            )
