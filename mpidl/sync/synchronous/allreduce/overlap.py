"""Decides when the gradients of a step are sent: during its backward pass, or after it."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from mpidl.collectives.group import Group
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.sync.strategy import RunInfo


class BucketSending(Enum):
    """When the buckets of a step are sent."""

    WHEN_READY = auto()  # during the backward pass
    AFTER_PASS = auto()
    AFTER_PASS_REORDERED = auto()  # with the cuts and order of WHEN_READY, and so with its bits
    WITH_SCALARS = auto()  # after the pass, in one message with the loss and the counts


ORDERED_BY_PASS = (BucketSending.WHEN_READY, BucketSending.AFTER_PASS_REORDERED)


class SendingPlan(NamedTuple):
    """The consequences of an overlap mode for a run.

    Attributes:
        overlaps: Whether the host sends buckets during the pass, which a replay cannot do.
        sends_early: Whether buckets go to other ranks in the order in which the pass finishes them.
    """

    sending: BucketSending
    overlaps: bool
    sends_early: bool


def choose_overlap(
    wanted: str, group: Group, context: Context, on_host: bool, *, packed: bool = False
) -> str:
    """Return how communication overlaps the backward pass: "stream", "thread", "layers" or "off".

    Args:
        wanted: "thread", "layers", "off", or "auto" (a thread across nodes or with GPUs). With
            NCCL, all but "off" become "stream".
        on_host: Whether the gradients are in host memory.
        packed: Whether the gradients are compressed into packets that the host sends.

    Raises:
        ConfigError: "thread" is requested, but the MPI library does not support threads.
    """
    queues = group.size > 1 and group.stream_ordered and not on_host and not packed
    if wanted != "off" and queues:
        return "stream"
    if wanted == "auto":
        gains = group.node_count > 1 or not on_host
        wanted = ("thread" if context.threads_allowed else "layers") if gains else "off"
    if wanted == "thread" and not context.threads_allowed:
        raise ConfigError(
            "this MPI does not allow several threads",
            setting="sync.overlap",
            remedy='use "layers", "off" or "auto"',
        )
    return wanted


def plan_sending(
    overlap: str, parameters: FlatParameters, run: RunInfo, ranks: int, *, is_compressed: bool
) -> SendingPlan:
    """Return when buckets are sent, for a result of `choose_overlap`."""
    if overlap != "off":
        sending = _choose_overlapped_sending(overlap, parameters, run)
    elif is_compressed or parameters.tables:
        sending = BucketSending.AFTER_PASS
    else:
        sending = BucketSending.WITH_SCALARS
    if ranks == 1 or overlap == "off":
        return SendingPlan(sending, overlaps=False, sends_early=False)
    # A step with a compressor is not queued, so the host enqueues each of its buckets on a stream.
    needs_host = overlap != "stream" or is_compressed
    return SendingPlan(sending, overlaps=needs_host, sends_early=sending in ORDERED_BY_PASS)


def _choose_overlapped_sending(
    overlap: str, parameters: FlatParameters, run: RunInfo
) -> BucketSending:
    # If a module's ranks take different branches, they complete their buckets at different
    # points between the collectives of its batch norms.
    if run.needs_collective:
        ops = parameters.ops
        if ops.name == "torch" and ops.memory and not run.mixed:
            return BucketSending.AFTER_PASS  # NCCL requires one order of calls on all ranks
        if overlap == "layers" and run.autocasts:
            return BucketSending.AFTER_PASS_REORDERED  # a blocking all-reduce could deadlock
    return BucketSending.WHEN_READY
