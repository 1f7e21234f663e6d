"""Rules about what a run costs: crashes, and time that is not spent on computing."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence

from mpidl.data.custom.names import names_dataset
from mpidl.report.advice.rule import Advice, Rule
from mpidl.report.facts import STEP, Rank, RunFacts

SLOW = 1.2  # times as long as the middle rank: ranks of one kind differ by less
MANY_EPOCHS = 5  # after which the first one says little of the time of all
LEAST_STEPS, LEAST_SECONDS = 50, 60.0  # of a job, before its times say anything


def crashed(facts: RunFacts) -> Advice | None:
    """The newest job ended by an error, or was killed."""
    if facts.how in ("finished", "stopped", "running", "unknown"):
        return None
    what = facts.reason or "the newest job has ended without a word"
    return Advice(f"the run did not finish: {what}", f"see what 'mpidl why {facts.folder}' says")


def slow_rank(facts: RunFacts) -> Advice | None:
    """One rank computes longer than the others, which wait for it in each step."""
    workers = [rank for rank in facts.ranks if rank.computing]  # not parameter servers
    if len(workers) < 2 or facts.steps < LEAST_STEPS:
        return None
    middle = statistics.median_low(rank.computing for rank in workers)
    slowest: Rank = max(facts.ranks, key=lambda rank: rank.computing)
    lost = slowest.computing - middle
    if slowest.computing < SLOW * middle or lost < 0.05 * facts.steps * facts.step_seconds():
        return None
    more = 100 * (slowest.computing / middle - 1)
    return Advice(
        f"rank {slowest.number} on {slowest.node} computes {more:.0f} % longer than the others, "
        "which wait for it",
        'give it fewer samples (train.shares = "measured"), or leave the node out '
        "('mpidl doctor' compares them)",
    )


def starves(facts: RunFacts) -> Advice | None:
    """Ranks wait for data."""
    share = _of_steps(facts, "read")
    if share < 0.1 or facts.steps < LEAST_STEPS:
        return None
    remedies = [*_faster_reading(facts)]
    if not remedies:
        return None
    return Advice(f"ranks wait for data in {100 * share:.0f} % of a step", ", or ".join(remedies))


def _faster_reading(facts: RunFacts) -> Iterator[str]:
    """What would help with these data, the surest first; nothing where disks are not the reason."""
    if names_dataset(facts.settings.get("data.train")):
        workers = facts.settings.get("data.workers")
        more = 2 * workers if type(workers) is int else 2
        yield f"read in more processes (data.workers = {more})"
        yield "store the dataset with 'mpidl shard'"
        return
    sets = [one for name, one in facts.data.items() if name.startswith("data.train")]
    whole = sum(one.samples * one.sample_bytes for one in sets)
    stored = sum(shard.bytes for one in sets for shard in one.shards)
    window = int(facts.settings.get("data.window_bytes", 1 << 30))
    if not sets:
        yield f"read more ahead (data.window_bytes = {2 * window})"
    elif whole <= window and len(facts.of_kind("evaluation", "loss")) > MANY_EPOCHS:
        return  # they were read once, in the first epoch
    if stored < 0.95 * whole:
        yield "shard the data again without --compress: ranks unpack them while they train"
    if whole > window:
        yield (
            f"hold all data in memory (data.window_bytes = {whole}, shared by all ranks), since "
            "they are read again in each epoch"
        )
    if not facts.settings.get("stage.folder"):
        yield 'copy the data to the disks of the nodes first (stage.folder = "$TMPDIR")'


def exchanges(facts: RunFacts) -> Advice | None:
    """Gradients travel for long, and no slow rank is the reason."""
    share = _of_steps(facts, "reduce")
    if share < 0.25 or slow_rank(facts) is not None or len(facts.ranks) < 2:
        return None
    batch, others = facts.settings.get("train.global_batch", 0), ""
    if not facts.has_module_optimizers:
        others = ', send fewer bytes (sync.compression = "int8"), or exchange less often '
        others += '(sync.strategy = "local_sgd")'
    return Advice(
        f"the exchange of gradients takes {100 * share:.0f} % of a step",
        f"give each step more samples (train.global_batch = {2 * int(batch)}){others}",
    )


def saves_often(facts: RunFacts) -> Advice | None:
    """Ranks wait for checkpoints."""
    share = facts.share("checkpoint")
    if share < 0.05 or sum(facts.ranks[0].seconds.values()) < LEAST_SECONDS:
        return None
    return Advice(
        f"checkpoints take {100 * share:.0f} % of the time",
        "save less often (checkpoint.every_minutes, every_steps); with checkpoint.failure_hours "
        "the run says which interval loses the least time",
    )


def repeats(facts: RunFacts) -> Advice | None:
    """Jobs ended long after their last checkpoint."""
    steps = sum(repeat.steps for repeat in facts.repeats)
    if steps < 0.02 * max(facts.last_step, 1) or not steps:
        return None
    return Advice(
        f"{steps:,} steps were taken twice, since jobs ended between checkpoints",
        "save more often (checkpoint.every_minutes), or keep the newest state in the memory of the "
        "nodes (checkpoint.memory_steps)",
    )


def _of_steps(facts: RunFacts, part: str) -> float:
    """The share of a part in the time of steps."""
    total = sum(facts.share(one) for one in STEP)
    return facts.share(part) / total if total else 0.0


COST_RULES: Sequence[Rule] = (slow_rank, starves, exchanges, saves_often, repeats)
