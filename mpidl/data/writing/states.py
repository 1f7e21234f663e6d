"""The states of a `ShardWriter`. docs/design/data.md explains the protocol that they follow."""

from __future__ import annotations

from enum import Enum, auto


class WriterPhase(Enum):
    """What the writer is doing, which decides how it cleans up after an error.

    Only in READY do the ranks' files agree with the records, so that they can publish the last
    commit. An error in any other phase leaves the files for the next writer, as a kill does.
    """

    CLOSED = auto()
    OPENING = auto()
    READY = auto()
    COMMITTING = auto()
    FINISHING = auto()


NEXT_PHASES = {
    WriterPhase.CLOSED: {WriterPhase.OPENING},
    WriterPhase.OPENING: {WriterPhase.READY, WriterPhase.CLOSED},
    WriterPhase.READY: {WriterPhase.COMMITTING, WriterPhase.FINISHING, WriterPhase.CLOSED},
    WriterPhase.COMMITTING: {WriterPhase.READY, WriterPhase.CLOSED},
    WriterPhase.FINISHING: {WriterPhase.CLOSED},
}


class WriterHistory(Enum):
    """What the uncommitted samples follow. It only changes to a later member."""

    NOTHING = auto()  # the folder has nothing that must be kept
    EARLIER_JOB = auto()  # the dataset of an earlier job, all of whose samples stay
    RESUMED_NOTHING = auto()  # `resume` has found nothing, so a later job begins here again
    COMMIT = auto()  # a commit of this job, so samples at the end of the block are a tail
    RESUMED_COMMIT = auto()  # as COMMIT, and new samples replace the tail of an earlier job

    @property
    def is_durable(self) -> bool:
        """Whether the folder holds a commit, or a dataset of an earlier job."""
        return self not in (WriterHistory.NOTHING, WriterHistory.RESUMED_NOTHING)

    @property
    def is_restart_point(self) -> bool:
        """Whether a job that resumes would produce the uncommitted samples again."""
        return self not in (WriterHistory.NOTHING, WriterHistory.EARLIER_JOB)


class RankStatus(Enum):
    """How this rank stands to the other ranks."""

    TOGETHER = auto()
    STOPPED = auto()  # by another rank's error, which the next collective call raises
    ALONE = auto()  # it has failed, and has given up waiting for the others
