"""The plan of a run: what its settings mean for a given dataset and number of ranks."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from mpidl.config.load import Config
from mpidl.config.sections import TrainConfig
from mpidl.config.sync import count_warmup_steps, needs_no_recipe
from mpidl.step import passes_per_rank

MEASURED_HEADROOM = 2  # with gradient accumulation, a fast rank gets at most twice an even share
MAX_VALIDATIONS = 100  # in a run of short epochs
SHORT_EPOCH = 1000  # steps; longer epochs always end with a validation and a checkpoint
EPOCH_HOOK = "a callback's on_epoch_end"  # needs every epoch, whatever the settings are


def rounds_micro_batches(train: TrainConfig) -> bool:
    """Return whether `train.micro_batches` is rounded up to a multiple of the ranks."""
    if train.micro_batch_count <= 2:  # both rules then give the same split
        return False
    if train.round_micro_batches is None:
        return train.sets_micro_batches
    return train.round_micro_batches


@dataclass(frozen=True)
class RunPlan:
    """The length, schedule, validations, checkpoints and batch split of a run, in steps.

    Attributes:
        epoch_steps: Number of steps per epoch.
        replicas: Number of data-parallel ranks, including parameter servers but not spares.
        counting_code: The user's code that may count epochs, validations or checkpoints, if any.
    """

    config: Config
    epoch_steps: int
    replicas: int = 1
    counting_code: str = ""

    @classmethod
    def for_samples(cls, config: Config, samples: int, replicas: int = 1) -> RunPlan:
        """Return the plan for epochs of this many samples."""
        full, rest = divmod(samples, config.train.global_batch)
        return cls(config, max(1, full + (rest > 0 and not config.data.drop_last)), replicas)

    # --- length and schedule ---
    @property
    def total_steps(self) -> int:
        """The number of steps that the learning rate schedule spans."""
        train = self.config.train
        return train.steps or train.epochs * self.epoch_steps

    @property
    def last_step(self) -> int:
        """The step at which the run ends, unless it stops early."""
        return min(self.total_steps, self.config.train.max_steps or self.total_steps)

    @property
    def epochs(self) -> int:
        """The number of epochs in `total_steps`; the last one may be incomplete."""
        return -(-self.total_steps // self.epoch_steps)

    @property
    def warmup_steps(self) -> int:
        optim = self.config.optim
        if optim.schedule == "one_cycle":
            return 0
        return optim.warmup_steps or int(optim.warmup_epochs * self.epoch_steps)

    @property
    def _is_lossy(self) -> bool:
        return self.config.sync._recipe_warmup is not None

    def count_exact_steps(self, *, has_schedule: bool = True) -> int:
        """Return the length of the warmup of compression, local SGD or gossip."""
        if not self._is_lossy:
            return 0
        optimizer = self.config.optim.name if has_schedule else ""
        return count_warmup_steps(self.config.sync, self.epoch_steps, self.total_steps, optimizer)

    @property
    def milestones(self) -> list[int]:
        """The steps after which the step schedule lowers the learning rate."""
        optim = self.config.optim
        epochs = optim.milestones if optim.schedule == "step" else ()
        return [int(epoch * self.epoch_steps) for epoch in epochs]

    # --- validations and checkpoints ---
    @property
    def _counter(self) -> str:
        """The setting or the code whose result depends on the number of validations, if any."""
        if self.config.train.patience:
            return "train.patience"
        if self.config.optim.schedule == "plateau":
            return "the plateau schedule"
        return self.counting_code

    @property
    def _sparse_epochs(self) -> int:
        """The epochs between two validations by default, if nothing counts them."""
        if self.epoch_steps >= SHORT_EPOCH:
            return 1
        return -(-self.epochs // MAX_VALIDATIONS)

    @cached_property
    def validation_steps(self) -> int:
        """The steps between the epoch ends at which the run validates and saves."""
        if self.counting_code == EPOCH_HOOK:
            return self.epoch_steps
        automatic = 1 if self._counter else self._sparse_epochs
        return self.epoch_steps * (self.config.train.validate_epochs or automatic)

    def next_pause(self, step: int) -> int:
        """Return the first step after `step` that ends an epoch or a `validate_every` interval."""
        return self.config.train.next_validation(step, self.epoch_steps)

    def validates_at(self, step: int) -> bool:
        """Return whether a validation, and a checkpoint with it, is scheduled after `step`."""
        if step == self.total_steps and step % self.epoch_steps == 0:
            return True
        return self.config.train.validates_at(step, self.validation_steps)

    def count_validations(self, step: int) -> int:
        """Return the number of scheduled validations up to and including `step`."""
        interval = self.validation_steps
        every = self.config.train.validate_every or interval
        return step // interval + step // every - step // math.lcm(every, interval)

    @property
    def checkpoint_intervals(self) -> list[int]:
        """A checkpoint is written after each multiple of these numbers of steps."""
        config = self.config
        saving = config.checkpoint
        intervals = {self.validation_steps, config.train.validate_every, saving.every_steps}
        kept = math.lcm(saving.keep_every, self.epoch_steps)
        if kept % self.validation_steps:
            intervals.add(kept)
        return sorted(intervals - {0})

    # --- the split of a batch ---
    @property
    def workers(self) -> int:
        """The number of data-parallel ranks that train; these are the lowest ranks."""
        sync = self.config.sync
        return int(sync.chosen.training_ranks(sync.options, self.replicas))

    @property
    def pass_limit(self) -> int:
        """The most samples that gradient accumulation allows in a pass."""
        train = self.config.train
        if rounds_micro_batches(train) and train.micro_batch_count > self.workers:
            return -(-train.global_batch // train.micro_batch_count)
        return train.global_batch

    @property
    def _largest_share(self) -> int:
        """An upper bound on the samples of a step on one rank, if passes are limited."""
        train = self.config.train
        if not isinstance(train.shares, str):
            return math.ceil(train.global_batch * max(train.shares) / sum(train.shares))
        factor = MEASURED_HEADROOM if train.shares == "measured" else 1
        return min(-(-factor * train.global_batch // self.workers), train.global_batch)

    @property
    def passes(self) -> int:
        """The number of forward and backward passes per step on each rank that trains."""
        train = self.config.train
        round_up = rounds_micro_batches(train)
        even = passes_per_rank(train.micro_batch_count, self.workers, round_up=round_up)
        return max(even, -(-self._largest_share // self.pass_limit))

    @property
    def micro_batches(self) -> int:
        """The count over all ranks from which samplers and strategies derive `passes`."""
        if self.passes == 1:  # the given count also selects the order of the all-reduce
            return self.config.train.micro_batch_count
        return self.passes * self.workers

    # --- messages ---
    def describe(self, *, has_schedule: bool = True) -> str:
        """Return the plan in a few lines. `has_schedule` is False with `configure_optimizers`."""
        config = self.config
        length = f"{self.last_step:,} step(s), {self.epoch_steps:,} per epoch"
        rate = self._describe_schedule() if has_schedule else "the module's learning rate"
        batch = f"batches of {config.train.global_batch}: {self.passes} pass(es)"
        if config.train.shares != "measured" and not config.privacy.is_on:
            batch += f" of up to {-(-self._largest_share // self.passes)}"
        unit = "replica(s)" if config.parallel.divides_model else "rank(s)"
        batch += f" on each of {self.workers} {unit}"
        if servers := self.replicas - self.workers:
            batch += f"; {servers} server(s)"
        if config.fault.mode == "spare":
            batch += f"; {config.fault.spares} spare(s)"
        if exact := self.count_exact_steps(has_schedule=has_schedule):
            batch += f"; exact all-reduce up to step {exact:,}"
        saves = f"checkpoints {_every(self.checkpoint_intervals)}"
        if config.checkpoint.every_minutes:
            saves += f" and {config.checkpoint.every_minutes:g} minute(s)"
        if config.data.held_out:
            intervals = sorted({self.validation_steps, config.train.validate_every} - {0})
            saves = f"evaluations {_every(intervals)}, {saves}"
        return f"plan: {length}; {rate}\n      {batch}\n      {saves}, and at the end"

    def _describe_schedule(self) -> str:
        optim = self.config.optim
        peak = optim.peak_rate(self.config.train.global_batch)
        text = f"learning rate {peak:.3g}, {optim.schedule} schedule"
        if optim.schedule in ("cosine", "one_cycle"):
            text += f" to step {self.total_steps:,}"
        if self.milestones:
            text += f" at {', '.join(map(str, self.milestones))}"
        if self.warmup_steps:
            text += f", {self.warmup_steps:,} step(s) of warmup"
        return text

    def find_unused(self, *, has_schedule: bool = True) -> Iterator[str]:
        """Yield a note for each setting that cannot apply in this run, or that the run lacks."""
        config = self.config
        end = f"the run ends at step {self.last_step:,}"
        limits = {
            "train.validate_every": config.train.validate_every,
            "checkpoint.every_steps": config.checkpoint.every_steps,
            "checkpoint.memory_steps": config.checkpoint.memory_steps,
        }
        for name, steps in limits.items():
            if steps > self.last_step:
                yield f"{name} = {steps} has no effect: {end}"
        yield from self._explain_validations()
        if config.train.max_steps > self.total_steps:
            yield f"train.max_steps is never reached: {end}; train.steps sets the length of a run"
        if has_schedule:
            yield from self._find_unused_schedule(end)
        if self._is_lossy:
            yield from self._find_unused_recipe(end, has_schedule=has_schedule)
        counted = self.count_validations(self.last_step - 1)
        counted = max(counted - self.count_validations(self.warmup_steps), 0)
        if config.train.patience >= max(counted, 1):
            yield f"train.patience has no effect: only {counted} evaluation(s) count before {end}"
        kept = config.checkpoint.keep_every
        first = min(math.lcm(kept, interval) for interval in self.checkpoint_intervals)
        if first > self.last_step:
            yield (
                f"checkpoint.keep_every = {kept} has no effect: no checkpoint is planned at a "
                f"multiple of it before {end}; set checkpoint.every_steps"
            )

    def _explain_validations(self) -> Iterator[str]:
        """Yield a note if a run validates and saves after more epochs than its settings suggest."""
        given = self.config.train.validate_epochs
        if self.counting_code == EPOCH_HOOK:
            if given > 1:
                yield f"train.validate_epochs has no effect: {EPOCH_HOOK} needs every epoch"
        elif self._counter and not given and self._sparse_epochs > 1:
            yield (
                f"each of the {self.epochs:,} short epochs ends with a checkpoint, because "
                f"{self._counter} may count them; train.validate_epochs = {self._sparse_epochs} "
                "is faster, but leaves fewer to count"
            )

    def _find_unused_recipe(self, end: str, *, has_schedule: bool) -> Iterator[str]:
        sync = self.config.sync
        optimizer = self.config.optim.name if has_schedule else ""
        if sync.recipe and needs_no_recipe(sync, optimizer):
            yield "sync.recipe has no effect: with SGD, this method needs no recipe"
        if (exact := self.count_exact_steps(has_schedule=has_schedule)) >= self.last_step:
            yield f"[sync] saves no traffic: its warmup has {exact:,} steps, but {end}"

    def _find_unused_schedule(self, end: str) -> Iterator[str]:
        optim = self.config.optim
        if self.last_step < self.total_steps and optim.schedule in ("cosine", "one_cycle"):
            yield (
                f"train.max_steps cuts the {optim.schedule} schedule of {self.total_steps:,} steps "
                f"short: {end}; train.steps would shorten the schedule too"
            )
        if self.last_step < self.total_steps:
            end += " (train.max_steps)"
        if late := [step for step in self.milestones if step >= self.last_step]:
            yield (
                f"optim.milestones counts epochs, and {len(late)} of them have no effect: the "
                f"first is at step {min(late):,}, but {end}"
            )
        name = "optim.warmup_steps" if optim.warmup_steps else "optim.warmup_epochs"
        train = self.config.train
        is_noted = not (optim.warmup_steps or train.steps) and optim.warmup_epochs > train.epochs
        if self.warmup_steps > self.last_step and not is_noted:  # by `Config.check`
            reached = self.last_step / self.warmup_steps
            yield f"with {name}, the learning rate only reaches {reached:.0%} of optim.lr: {end}"
        counted = self.count_validations(self.last_step - 1)
        if optim.schedule == "plateau" and counted < optim.plateau.patience + 2:
            yield (
                f"the plateau schedule has no effect: optim.plateau.patience is "
                f"{optim.plateau.patience}, but there are {counted} evaluation(s) before {end}"
            )


def _every(intervals: list[int]) -> str:
    return f"every {' and '.join(f'{steps:,}' for steps in intervals)} step(s)"
