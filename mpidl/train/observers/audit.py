"""Records the events of a run in the audit log."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec

import mpidl
from mpidl.checkpoint.origin import code_digest, revision
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data import Reader
from mpidl.errors import SecurityError
from mpidl.storage import Journal, current_operation
from mpidl.train.observers.events import (
    EvaluationRecord,
    Observer,
    Recovery,
    RunResult,
    RunStart,
    SavedRecord,
    StepRecord,
)

FILES = 64  # named in one record


def security_observers(config: Config, context: Context) -> list[Observer]:
    """Return the observers that `[security]` requires, if any. Collective.

    Raises:
        MpidlError: The signing key or the audit log is unavailable; on all ranks.
    """
    if config.security.sign_checkpoints:
        context.on_root(current_operation().load_signer, "preparing to sign checkpoints")
    journal = Journal.open(config.security, context)
    return [AuditObserver(journal, config, context)] if journal.wanted else []


class AuditObserver(Observer):
    """Record the events of a run in the audit log. Exists on every rank; only rank 0 writes.

    Args:
        config: The configuration, whose digest the log keeps.
    """

    def __init__(self, journal: Journal, config: Config, context: Context) -> None:
        self._journal = journal
        self._context = context
        self._readers: Sequence[Reader] = ()
        self._sources: Sequence[str] = ()
        self._logged_files: list[int] = []  # number of files recorded so far, per reader
        self._quarantined: Sequence[int] = ()
        self._logged_ranks = 0  # number of quarantined ranks recorded so far
        self._finished = False
        start = journal.add(
            "train.started",
            object=Path(config.train.output).absolute(),
            digest=hashlib.sha256(
                msgspec.json.encode(config.to_tree(), order="sorted")
            ).hexdigest(),
            details={
                "ranks": context.size,
                "seed": config.train.seed,
                "model": config.model.name,
                "version": mpidl.__version__,
                "code": code_digest() if context.is_root else "",
                "revision": revision(),
            },
        )
        # Every later record refers to the first one.
        self._add = partial(journal.add, related=start)
        self._add_file = partial(journal.add_file, related=start)

    def run_started(self, start: RunStart) -> None:
        """Record the datasets and the checkpoint that the run resumes from."""
        self._readers, self._logged_files = start.readers, [0] * len(start.readers)
        self._sources = start.sources
        self._quarantined = start.quarantined
        if not self._context.is_root:
            return
        for reader, source in zip(start.readers, start.sources, strict=True):
            details: dict[str, int | str] = {
                "samples": len(reader),
                "files": len(reader.manifest.shards),
            }
            if (folder := str(reader.folder.absolute())) != source:
                details["copy"] = folder
            self._add("data.opened", object=source, digest=reader.digest, details=details)
        if start.resumed is not None and start.step:
            self._add_file("checkpoint.loaded", start.resumed, details={"step": start.step})
        self._journal.sign_head()

    @property
    def _step_interval(self) -> int:
        return 0

    def step_finished(self, record: StepRecord) -> None:
        """Record the ranks whose gradients the strategy has newly excluded (quarantined)."""
        if len(self._quarantined) == self._logged_ranks:
            return
        for rank in self._quarantined[self._logged_ranks :]:
            self._add(
                "rank.quarantined", rank=rank, decision="denied", details={"step": record.step}
            )
        self._logged_ranks = len(self._quarantined)
        self._journal.sign_head()

    def recovered(self, record: Recovery) -> None:
        self._add(
            "train.recovered",
            details={"step": record.step, "lost": record.lost, "ranks": record.ranks},
        )

    def evaluated(self, record: EvaluationRecord) -> None:
        details = {"step": record.step, **record.result.record()}
        self._add("train.evaluated", details=details)

    def saved(self, record: SavedRecord) -> None:
        """Record the checkpoint, and the data files read since the previous checkpoint."""
        news = [
            (source, reader.files_read[logged:])
            for source, reader, logged in zip(
                self._sources, self._readers, self._logged_files, strict=True
            )
        ]
        self._logged_files = [
            logged + len(files) for logged, (_, files) in zip(self._logged_files, news, strict=True)
        ]
        kind = list[tuple[str, list[str]]]
        for rank, parts in enumerate(self._context.allgather_object(news, kind)):
            for folder, files in parts:
                for first in range(0, len(files), FILES):
                    self._add(
                        "data.read",
                        object=folder,
                        rank=rank,
                        details={"files": files[first : first + FILES]},
                    )
        details = {"step": record.step, "best": record.best}
        self._add_file("checkpoint.saved", record.path, details=details)
        self._journal.sign_head()

    def run_finished(self, result: RunResult) -> None:
        self._finished = True
        if result.test is not None:
            details = {"step": result.steps, "split": "test", **result.test.record()}
            self._add("train.evaluated", details=details)
        self._add(
            "train.stopped" if result.stopped else "train.finished",
            object=result.checkpoint or "",
            details={"steps": result.steps, **result.quality.record()},
        )

    def close(self) -> None:
        """Close the log, and record a failure if the run did not finish."""
        if not self._finished:
            error = sys.exception()
            self._finished = True
            self._add(
                "train.failed",
                decision="denied" if isinstance(error, SecurityError) else "failed",
                details={"error": current_operation().redact_error(error)[:2000]},
            )
        self._journal.close()
