"""The checks on uninterrupted runs: repeatability, replicas, samples, noise, and one rank."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise

from mpidl.check.findings import CheckResult, Difference
from mpidl.check.script.advice import SEED_THE_SPLIT
from mpidl.check.script.jobs import JobRecords
from mpidl.check.script.records import IN_DATASET, IN_FORWARD, LoadedBatch, ScriptStep, ValueKind
from mpidl.check.script.samples import has_other_split, training_epochs
from mpidl.check.script.tolerance import (
    RunTolerance,
    describe_values,
    parameter_movement,
    sketch_distance,
    unequal_names,
)

SINGLE_STEPS = 10  # compared with one rank; rounding errors grow from step to step
NO_MODULE = CheckResult(
    "not checked",
    "no call of a torch.nn.Module with tensors was observed, so the batches are unknown",
    remedy="call the model as model(x), not as model.forward(x) or inside a compiled function",
    inconclusive=True,
)


def first_difference(
    first: Sequence[ScriptStep], second: Sequence[ScriptStep], kind: ValueKind = "result"
) -> int | None:
    """Return the index of the first step in which values of this kind differ in any bit."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (a, b) in pairs if unequal_names(a[kind], b[kind])), None)


def parameter_difference(
    index: int, expected: ScriptStep, actual: ScriptStep, names: Sequence[str]
) -> Difference:
    """Return the difference in the first of the named parameters after the step with this index."""
    is_shared = names[0] in actual["result"]
    error = sketch_distance(expected["result"], actual["result"], names[:1]) if is_shared else 1.0
    return Difference(index + 1, "parameter", expected.names[int(names[0])], min(error, 2.0))


def is_repeated(first: JobRecords, second: JobRecords) -> bool:
    """Return whether two jobs have the same parameters after each step, on each rank."""
    pairs = [(steps, second.steps.get(rank, [])) for rank, steps in first.steps.items()]
    return all(len(a) == len(b) and first_difference(a, b) is None for a, b in pairs)


def check_repeatable(reference: JobRecords, plain: JobRecords, seeded: JobRecords) -> CheckResult:
    """Compare the reference, which the check has seeded, with an unseeded and a seeded run."""
    if is_repeated(reference, plain):
        return CheckResult("passed", f"bit for bit in {len(reference.root)} steps")
    is_unseeded = is_repeated(reference, seeded)
    other = plain if is_unseeded else seeded
    index = first_difference(reference.root, other.root)
    if index is None:
        return CheckResult("warning", "the runs differ in their length, or on a rank other than 0")
    a, b = reference.root[index], other.root[index]
    difference = parameter_difference(index, a, b, unequal_names(a["result"], b["result"]))
    kinds: list[ValueKind] = ["parameter", "batch", "rate", "generator"]
    parts = [describe_values(k, n, a) for k in kinds if (n := unequal_names(a[k], b[k]))]
    cause = f"differences before that step: {'; '.join(parts) or 'none, so a kernel is the cause'}"
    if is_unseeded:
        detail = "the script is not seeded, so the other checks seed it"
        remedy = "call torch.manual_seed, numpy.random.seed and random.seed; or set PYTHONHASHSEED"
    else:
        limit = RunTolerance([(reference.root, other.root)]).limit
        detail = f"the other checks accept a relative difference of {limit:.1e}"
        remedy = "seed each generator, and call torch.use_deterministic_algorithms(True)"
    return CheckResult("warning", f"{difference.describe()}; {detail}", difference, cause, remedy)


def check_replicas(job: JobRecords) -> CheckResult:
    """Check that all ranks have the same parameters after each step."""
    if len(job.steps) < job.root[0].size:
        detail = f"only {len(job.steps)} of {job.root[0].size} ranks take optimizer steps"
        return CheckResult("failed", detail, remedy="call optimizer.step() on every rank")
    if "sharded" in job.root[0].wrapping:
        return CheckResult("not checked", "FSDP1 shards the parameters, so there are no replicas")
    for index, step in enumerate(job.root):
        for rank, steps in job.steps.items():
            other = steps[index] if index < len(steps) else step
            if names := unequal_names(step["result"], other["result"]):
                difference = parameter_difference(index, step, other, names)
                detail = f"{difference.describe()} between ranks 0 and {rank}"
                return CheckResult("failed", detail, difference, *_explain(step, other, names))
    return CheckResult("passed", f"bit for bit in {len(job.root)} steps")


def _explain(step: ScriptStep, other: ScriptStep, names: list[str]) -> tuple[str, str]:
    """Return why the named parameters differ between two ranks, and the remedy."""
    wrapping = {name: step.wrapping[int(name)] for name in names}
    if (outside := [name for name in names if not wrapping[name]]) and any(step.wrapping):
        return (
            f"{describe_values('parameter', outside, step)} is outside the DDP module "
            "(DistributedDataParallel), so its gradient is not averaged",
            "make it an attribute of the model before you wrap the model in DDP",
        )
    if "bypassed" in wrapping.values():
        return (
            "the forward pass bypasses the DDP wrapper, as model.module(x) does, so gradients are "
            "not averaged",
            "call the wrapper itself: model(x)",
        )
    if unequal_names(step["parameter"], other["parameter"]):
        remedy = "wrap the model in DDP, which broadcasts it, and change it equally on all ranks"
        return "the parameters already differ before this step", remedy
    if unequal_names(step["rate"], other["rate"]):
        remedy = "give the scheduler the same value on all ranks: dist.all_reduce(value)"
        return "the learning rate differs between the ranks", remedy
    if unequal_names(step["gradient"], other["gradient"]):
        remedy = "wrap the model in DDP, and run the last backward pass outside no_sync()"
        return "the gradients are not averaged over the ranks", remedy
    return "the optimizer state differs between the ranks", "restore it on every rank"


def _field(epoch: list[LoadedBatch], number: int) -> list[int]:
    return [value for batch in epoch for row in batch.fields[number : number + 1] for value in row]


def _varies(epoch: list[LoadedBatch], number: int) -> bool:
    """Return whether a field differs between batches, unlike the atom types of one molecule."""
    first, *later = (_field([batch], number) for batch in epoch)
    return any(rows != first[: len(rows)] for rows in later)


def _has_constant_input(steps: Sequence[ScriptStep]) -> bool:
    """Return whether the largest input has no new rows after step 1, like a grid or a mask."""
    rows = set(steps[0].samples)
    return all(rows.issuperset(step.samples) for step in steps)


def check_samples(job: JobRecords) -> CheckResult:
    """Check that ranks 0 and 1 train on different samples."""
    first, second = job.root, job.steps.get(1, [])
    a, b = ([*training_epochs(steps), []][0] for steps in (first, second))
    if not (a and b) and not any(step.samples for step in second):
        return NO_MODULE
    if has_other_split(job, second, is_rank=True):
        detail = "ranks 0 and 1 split the data differently"
        cause = "each rank draws its own split, so it trains on samples that others use or hold out"
        return CheckResult("failed", detail, None, cause, SEED_THE_SPLIT)
    ours, theirs = set(_field(a, 0)), set(_field(b, 0))
    is_distinct = len(ours) >= max(4, 0.9 * len(_field(a, 0)))  # not drawn with replacement
    # Augmented samples differ, but their labels do not.
    is_augmented = any(draw.place.startswith(IN_DATASET) for draw in job.draws)
    labels = [
        _field(a, n) for n in range(1, 4) if a and _field(a, n) == _field(b, n) and _varies(a, n)
    ]
    if _has_constant_input(first):
        is_same = first_difference(first, second, "batch") is None
    else:
        is_same = all(x.samples == y.samples for x, y in zip(first, second, strict=False))
    if first[0].samples and is_same:
        detail = "step 1: ranks 0 and 1 get the same batch, as in all later steps"
    elif is_distinct and len(ours & theirs) > len(ours) / 2:
        detail = f"ranks 0 and 1 share {len(ours & theirs)} of their first {len(ours)} samples"
    elif is_augmented and any(len(x) >= 16 and x != sorted(x, key=x.index) for x in labels):
        detail = "ranks 0 and 1 load the same labels in the same order"
    else:
        return CheckResult("passed", f"in {len(first)} steps")
    return CheckResult("failed", detail, None, *_explain_shared_samples(a))


def _explain_shared_samples(epoch: list[LoadedBatch]) -> tuple[str, str]:
    """Return why the ranks get the same samples, and a remedy that keeps their distribution."""
    cause = "there is no distributed sampler, so every rank reads the same samples"
    if not epoch or epoch[0].sampler == "_InfiniteConstantSampler":  # of an IterableDataset
        return cause, "select the samples by rank, or draw them with the seed seed + rank"
    sampler = epoch[0].sampler
    if epoch[0].has_replacement:
        return (
            f"the {sampler} draws the same samples on all ranks",
            "keep the sampler, pass it generator=torch.Generator().manual_seed(seed + rank), and "
            "divide its num_samples by the number of ranks",
        )
    if sampler == "DistributedSampler":
        return (
            "the DistributedSampler does not partition the samples",
            "give it the same seed on all ranks, and omit its arguments rank and num_replicas",
        )
    if sampler == "SubsetRandomSampler":
        return cause, "load subset = Subset(dataset, indices) with DistributedSampler(subset)"
    if sampler in ("", "SequentialSampler", "RandomSampler"):
        return cause, "pass sampler=DistributedSampler(dataset) to the DataLoader"
    return (
        f"the sampler ({sampler}) does not partition the samples between the ranks",
        "keep the sampler, seed it equally on all ranks, and in each epoch give the ranks equally "
        "long parts of it, as in list(sampler)[rank::world_size]",
    )


def check_order(job: JobRecords) -> CheckResult:
    """Check that a shuffled order changes from epoch to epoch."""
    epochs = training_epochs(job.root)
    epochs = [epoch for epoch in epochs if epoch[0].loader == epochs[0][0].loader]
    orders = [[index for batch in epoch for index in batch.indices] for epoch in epochs]
    orders = [order for order in orders if len(order) >= 4]
    if not orders:
        return CheckResult("not checked", "no DataLoader with a sampler spans several steps")
    # The padding of an unshuffled order wraps around once.
    if all(sum(a > b for a, b in pairwise(order)) <= 1 for order in orders):
        return CheckResult("not checked", "the samples are not shuffled")
    if len(orders) == 1:
        remedy = "add arguments that shorten an epoch, or raise --steps"
        return CheckResult("not checked", "the steps end within the first epoch", remedy=remedy)
    if all(order == orders[0][: len(order)] for order in orders):
        return CheckResult(
            "failed",
            "the second epoch has the same shuffled order of samples as the first",
            cause="set_epoch is missing, or the sampler's generator is reseeded in each epoch",
            remedy="add at the start of each epoch: sampler.set_epoch(epoch)",
        )
    return CheckResult("passed", f"in {len(orders)} epochs")


def check_noise(job: JobRecords, single: JobRecords | None = None) -> CheckResult:
    """Check that the ranks draw different random numbers for their samples."""
    ranks_of = defaultdict(set)
    for draw in job.draws:
        ranks_of[draw.place, draw.checksum].add(draw.rank)
    places = [place for (place, _), ranks in ranks_of.items() if len(ranks) >= len(job.steps)]
    places += [f"the loop (generator {name})" for name in _shared_generators(job, single)]
    # Other draws of a forward pass for its samples are also recorded with their line.
    masks = [place for place in places if place.startswith(f"{IN_FORWARD} (generator torch")]
    places = [place for place in places if place not in masks]
    if masks and not places:
        detail = "all ranks apply equal dropout masks to their different samples, which is harmless"
        return CheckResult("warning", detail, grade="note")
    if places:
        return CheckResult(
            "failed",
            f"all ranks draw equal noise in {', '.join(list(dict.fromkeys(places))[:3])}",
            cause="the random generator has the same seed on all ranks",
            remedy="after the model is built, add the rank to the generator's seed, as in "
            "torch.manual_seed(seed + rank)",
        )
    if not job.draws and not any(_is_used(job.root, name) for name in job.root[0]["generator"]):
        return CheckResult("not checked", "no random numbers for the samples were observed")
    return CheckResult("passed", "no noise is the same on all ranks")


def _is_used(steps: Sequence[ScriptStep], generator: str) -> bool:
    """Return whether a generator advances in every step."""
    states = [step["generator"].get(generator) for step in steps]
    return None not in states and all(a != b for a, b in pairwise(states))


def _shared_generators(job: JobRecords, single: JobRecords | None) -> list[str]:
    """Return the generators that draw equal numbers for the samples of each rank, in every step.

    A script may draw for the global batch and take its slice. Then it draws other amounts on one
    rank if the local batch is fixed, and the same amounts if the global batch is fixed.
    """
    if single is None or len(single.root) < 3 or len(job.root) < 3:
        return []
    is_local_fixed = len(single.root[1].samples) == len(job.root[1].samples)
    ours = job.root[2]["generator"]
    alone = single.root[2]["generator"]
    return [n for n in equal_generators(job) if (alone.get(n) == ours[n]) == is_local_fixed]


def equal_generators(job: JobRecords) -> list[str]:
    """Return the used generators that are equal on all ranks, unless their draws were observed."""
    places = {draw.place for draw in job.draws}
    names = []
    for name in job.root[0]["generator"] if len(job.root) > 2 else ():
        states = [[step["generator"].get(name) for step in steps] for steps in job.steps.values()]
        is_observed = name in job.root[1].observed or f"{IN_FORWARD} (generator {name})" in places
        if _is_used(job.root, name) and not is_observed and all(s == states[0] for s in states):
            names.append(name)
    return names


def rule_out_single(job: JobRecords, words: Sequence[str]) -> str:
    """Return why a run on one rank cannot be compared, if that is known without running it."""
    first = job.root[0]
    if "sharded" in first.wrapping:
        return "FSDP1 shards the parameters differently on one rank"
    if any(draw.place.startswith(f"{IN_FORWARD} (generator torch") for draw in job.draws):
        return f"each rank draws its own random numbers in {IN_FORWARD}"
    sizes = re.findall(r"(?:batch[-_]?size|batch|(?<!\S)-b)[= ](\d+)", " ".join(words))
    if set(sizes) == {str(len(first.samples))}:
        return "the arguments fix the batch size per rank, so one rank has another global batch"
    return ""


def check_single(job: JobRecords, single: JobRecords, tolerance: RunTolerance) -> CheckResult:
    """Compare the first steps with those on one rank, as long as the global batch is the same."""
    if single.failure or not single.root:
        detail = f"the script does not run on one rank: {single.failure or 'it takes no step'}"
        # If it does not even start, its code or its arguments fix the number of ranks.
        return CheckResult("not checked", detail.splitlines()[0], inconclusive=bool(single.root))
    if not job.root[0].samples:
        return NO_MODULE
    if reason := _find_obstacle(job, single):
        return CheckResult("not checked", reason)
    count = 0
    for index, (a, b) in enumerate(zip(job.root, single.root, strict=False)):
        if _global_batch(job, index) != sorted(b.samples):
            break
        count += 1
        rounding = 5e-2 if "low precision" in a.traits else 1e-3
        error = sketch_distance(a["result"], b["result"])
        limit = rounding * parameter_movement([s for s in job.root[:count] if s.names == a.names])
        gradients = sketch_distance(a["gradient"], b["gradient"]) if a["gradient"] else 1.0
        has_rate = bool(unequal_names(a["rate"], b["rate"]))
        # Adam turns the rounding error of a tiny gradient into a full step.
        is_close = error <= max(limit, 1e-7, 0 if tolerance.is_exact else tolerance.limit)
        if not is_close and (has_rate or gradients > rounding):
            return _single_failure(job, index, b, has_rate=has_rate)
    return CheckResult("passed", f"within rounding in {count} step(s) with the same global batch")


def _global_batch(job: JobRecords, index: int) -> list[int]:
    records = [step for steps in job.steps.values() for step in steps[index : index + 1]]
    return sorted(sample for step in records for sample in step.samples)


def _find_obstacle(job: JobRecords, single: JobRecords) -> str:
    """Return why one rank is not expected to give the same result, or ""."""
    first, alone, samples = job.root[0], single.root[0], _global_batch(job, 0)
    if len(samples) != len(alone.samples):
        return f"the global batch has {len(samples)} samples, but {len(alone.samples)} on one rank"
    if samples != sorted(alone.samples):
        return "the global batch has other samples or other noise on one rank"
    has_new_batches = first_difference(job.root, job.root[1:], "batch") is not None
    if has_new_batches and _has_constant_input(job.root):
        return "the model's largest input is constant, so it does not identify the samples"
    if unequal_names(first["parameter"], alone["parameter"]):
        return "the initial parameters are different on one rank"
    return ""


def _single_failure(
    job: JobRecords, index: int, alone: ScriptStep, *, has_rate: bool
) -> CheckResult:
    step = job.root[index]
    names = unequal_names(step["result"], alone["result"])
    names.sort(key=lambda name: -sketch_distance(step["result"], alone["result"], [name]))
    difference = parameter_difference(index, step, alone, names)
    cause = "the gradient depends on the number of ranks"
    remedy = (
        "average the gradients over the ranks, and use a loss that is a mean over samples, or "
        "compute it from mpidl.collectives.all_gather_batch of the outputs and targets"
    )
    if places := [draw.place for draw in job.draws if not draw.place.startswith(IN_DATASET)]:
        return CheckResult("not checked", f"each rank draws its own random numbers in {places[0]}")
    if has_rate:
        cause = "the learning rate depends on the number of ranks, but the global batch does not"
        remedy = "derive the learning rate from the global batch size"
    elif "batch norm" in step.traits:
        cause = "batch norm takes its statistics over the samples of one rank"
        remedy = "if that is not intended: torch.nn.SyncBatchNorm.convert_sync_batchnorm(model)"
        return CheckResult("warning", difference.describe(), difference, cause, remedy)
    return CheckResult("failed", difference.describe(), difference, cause, remedy)
