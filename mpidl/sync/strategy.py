"""The base class of all data-parallel strategies.

Subclass `SynchronousStrategy` if all ranks take each step together, or `AsynchronousStrategy` if
ranks do not wait for each other.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce, broadcast
from mpidl.collectives.group import share_within_run
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.nn.layer import require_opt_in
from mpidl.nn.specs import Slot
from mpidl.optim import Optimizer, RunState
from mpidl.options import Section
from mpidl.sync.conflicts import ActiveFeatures, reject_conflicts
from mpidl.sync.initial import initialize_together


@dataclass(frozen=True)
class RunInfo:
    """The properties of a run that a strategy needs.

    Attributes:
        ranks: Number of training ranks; 0 if not yet known.
        micro_batches: Micro-batches per step, counted over all ranks.
        precision: Dtype of activations and matmuls.
        optimizer: Name of the optimizer; "" if a module creates its own.
        per_tensor: Whether the optimizer needs whole tensors, as LARS and LAMB do.
        sparse_updates: Whether the optimizer leaves elements with zero gradient unchanged.
        saves_within_epochs: Whether checkpoints are saved in mid-epoch.
        collective_reads: Whether the data is read with collective I/O.
        needs_collective: Whether the model itself communicates, as synchronized batch norm does.
        host_memory: Whether the parameters are in host memory on all ranks.
        mixed: Whether some ranks use CPUs and others GPUs.
        private: Whether training is differentially private.
        parts: Number of model-parallel ranks per replica.
        changes_momentum: Whether the learning rate schedule also changes the momentum.
        autocasts: Whether PyTorch computes the model, so that mixed precision needs no 16-bit
            copy of the parameters; None if not yet known.
        concurrent: Whether other strategies of this process may send at the same time.
        total_steps: Number of steps of the run; 0 if unknown.
        warmup_steps: Steps with an exact all-reduce before a lossy method begins.
        recipe: Whether a lossy method applies the corrections of `sync.recipe`.
        by_node: Whether a lossy method applies between nodes only, as with `sync.by_node`.
        has_trainer: Whether a `Trainer` takes the steps. A program's own loop may rely on whether
            the gradients are already summed after its backward pass.
    """

    ranks: int = 0
    epoch_steps: int = 1
    micro_batches: int = 1
    seed: int = 0
    precision: str = "float32"
    optimizer: str = "sgd"
    per_tensor: bool = False
    sparse_updates: bool = True
    saves_within_epochs: bool = False
    collective_reads: bool = False
    needs_collective: bool = False
    host_memory: bool = True
    private: bool = False
    mixed: bool = False
    parts: int = 1
    changes_momentum: bool = False
    autocasts: bool | None = None
    concurrent: bool = False
    total_steps: int = 0
    warmup_steps: int = 0
    recipe: bool = False
    by_node: bool = False
    has_trainer: bool = False

    @property
    def exact(self) -> bool:
        """Return whether gradients are summed in an order that reproduces a single-rank run.

        This requires a rank count that is a power of two and divides the number of micro-batches.
        On GPUs it is False, so that gradients use NCCL's all-reduce, whose order is not fixed.
        """
        divides = self.micro_batches % max(self.ranks, 1) == 0
        return self.host_memory and divides and self.ranks & (self.ranks - 1) == 0


@dataclass
class StepScalars:
    """Per-step metrics and control flags, either local or summed over all ranks.

    Attributes:
        loss: Sum of the per-sample losses.
        failed: Number of ranks that had an error.
        stop: Number of ranks that received a stop signal.
        count: Number of samples that `loss` and `correct` are summed over.
        written: Number of ranks that have finished their part of a background checkpoint.
        due: Nonzero if a checkpoint is due.
        present: Sample count weighted by the fraction of non-ignored targets; 0 if none is ignored.
    """

    NUMBER: ClassVar[int]  # of fields

    loss: float = 0.0
    correct: float = 0.0
    failed: float = 0.0
    stop: float = 0.0
    count: float = 0.0
    written: float = 0.0
    due: float = 0.0
    present: float = 0.0

    @property
    def mean_loss(self) -> float:
        """Return the mean loss over non-ignored targets."""
        return self.loss / (self.present or max(self.count, 1))

    @property
    def correction(self) -> float:
        """The factor that turns a mean over all targets into one over non-ignored targets."""
        return self.count / self.present if self.present else 1.0

    def row(self, dtype: DTypeLike) -> NDArray[Any]:
        """Return the fields as a NumPy array."""
        return np.array(list(vars(self).values()), dtype)  # 5 us faster than `astuple`

    def write(self, parameters: FlatParameters) -> None:
        """Store these values after the gradients, so that one all-reduce sums both."""
        row = self.row(parameters.spare.dtype)
        parameters.spare[: row.size] = parameters.ops.to_device(row)

    @classmethod
    def read(cls, parameters: FlatParameters) -> Self:
        """Read the values that `write` has stored after the gradients."""
        return cls(*parameters.ops.to_host(parameters.spare[: cls.NUMBER]).tolist())

    def add(self, other: StepScalars) -> None:
        """Add all fields, in place."""
        for field in fields(self):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    @classmethod
    def tree_sum(cls, leaves: Sequence[StepScalars], dtype: DTypeLike = np.float32) -> StepScalars:
        """Sum per-micro-batch scalars in the same tree order and dtype as the gradients.

        This makes the global sums independent of the number of ranks.
        """
        if len(leaves) == 1:
            return leaves[0]
        rows = [leaf.row(dtype) for leaf in leaves]
        while len(rows) > 1:
            pairs = [a + b for a, b in zip(rows[::2], rows[1::2], strict=False)]
            rows = pairs + rows[2 * len(pairs) :]
        return cls(*rows[0].tolist())


StepScalars.NUMBER = len(fields(StepScalars))


class Strategy(ABC):
    """Base class of strategies that synchronize the flat parameter buffer across ranks.

    Args:
        parameters: The model's parameters. A strategy may replace their storage to shard or share
            it.
        options: An instance of the strategy's `Options`; None selects the defaults.
        run: Properties of the run; None fills in only the rank count and the backend.

    Raises:
        ConfigError: The strategy does not support this run; see `check`.

    Attributes:
        shard: The parameters and gradients that this rank's optimizer works on.
        optimizer: The optimizer of `shard`. The caller assigns it after constructing the strategy.
        replicated: Whether every rank holds the full state between steps, so that a rank failure
            loses nothing.
        sent: Number of bytes that this rank has sent.
        quarantined: Ranks that were excluded during this job, in order of exclusion.
        sums: The scalars of the current step, summed over the same ranks as the gradients.
        partition: The ranges [start, stop) of the full buffer that make up this rank's shard, if
            the shards of the ranks are disjoint. If None, use `gather_full` to get the full buffer.
    """

    class Options(Section, frozen=True):
        """A strategy without options."""

    # Gradients are averaged over the local batch instead of the global batch, because
    # the strategy averages replicas or updates instead of summing gradients
    averages_locally: ClassVar[bool] = False
    # The result does not depend on how many samples of a batch each rank has
    admits_unequal_shares: ClassVar[bool] = False
    # Reduces after every micro-batch, since no rank stores the full accumulated gradient
    reduces_micro_batches: ClassVar[bool] = False
    # Uses MPI windows, which do not survive the loss of a rank
    uses_windows: ClassVar[bool] = False
    replicated: bool = False
    # Supports model parallelism
    takes_parts: ClassVar[bool] = False
    # The host communicates during the backward pass, which rules out CUDA graph capture
    overlaps: bool = False
    # Gradients are sent before the backward pass has ended, by the host or on a stream
    sends_early: bool = False
    # Size of the buckets in which gradients are sent, or 0 if there are none
    gradient_bucket_bytes: int = 0
    # All communication happens within a step; see `Group.is_in_step`
    _is_in_step: ClassVar[bool] = False
    # Gradients outside the flat buffer may be summed by a plain all-reduce
    allows_extra_gradients: bool = False
    # The compression error is added to later gradients
    has_error_feedback: bool = False
    # Each rank that computes a step also calls the update, on all ranks together if
    # `reduces_gradients`. Only then can parameters without a gradient be skipped.
    updates_in_step: ClassVar[bool] = False
    # A CUDA graph may capture the `queue_*` methods. A user's subclass must set it itself.
    capturable: ClassVar[bool] = True
    sums: StepScalars = StepScalars()
    partition: Sequence[tuple[int, int]] | None = None
    replica = 0, 1  # this rank's index among the ranks with the same `partition`, and their number

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        require_opt_in(cls, "capturable")

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        self.parameters = parameters
        self.context = context
        self.options = options or self.Options()
        on_host = parameters.ops.name == "numpy"
        self.run = run or RunInfo(ranks=context.size, host_memory=on_host)
        self.check(self.options, self.run)
        self.group = free_with_run(share_within_run(Group(context.comm, name=type(self).__name__)))
        if len(set(objects.allgather(self.group.comm, on_host, bool))) > 1:
            self.run = replace(self.run, mixed=True, host_memory=False)
        self.group.mixed |= self.run.mixed
        self.group.is_concurrent = self.run.concurrent
        self.group.is_in_step = self._is_in_step
        if not on_host and not self.group.mixed and self.group.size > 1:
            chosen = getattr(self.options, "algorithm", "auto")
            named = "" if chosen in ("auto", "nccl") else f'sync.algorithm = "{chosen}"'
            self.group.connect_devices(parameters.spare, messages=named)
        self.shard: FlatParameters | ParameterShard = parameters
        self.optimizer: Optimizer | None = None
        self.sent = 0
        self.quarantined: list[int] = []

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Raise ConfigError if the strategy does not support the options or the run.

        Called when the configuration is read, and again once the ranks and the model are known.
        """
        reject_conflicts(describe_strategy(cls, options, run))

    @classmethod
    def _features(cls, options: Any) -> ActiveFeatures:
        """Return the strategy's properties that occur in the table of conflicts."""
        return {
            "windows": cls.uses_windows,
            "whole_replicas": not cls.takes_parts,
            "equal_shares": not cls.admits_unequal_shares,
            "altered_sums": not cls.sums_gradients(options),
        }

    @classmethod
    def _recipe_warmup(cls, options: Section) -> float | None:
        """Return the fraction of a run that `sync.recipe` makes exact; None if no warmup exists."""
        return None

    @classmethod
    def sums_gradients(cls, options: Any) -> bool:
        """Return whether gradients are only summed, never altered or inspected."""
        return False

    @classmethod
    @abstractmethod
    def runs_in_lockstep(cls, options: Any) -> bool:
        """Return whether all ranks run each forward and backward pass together."""

    @classmethod
    def training_ranks(cls, options: Any, ranks: int) -> int:
        """Return how many of `ranks` train; these are the lowest ranks."""
        return ranks

    @property
    def transport(self) -> str:
        """Return the transport between GPUs and the reason for choosing it; "" without GPUs."""
        return self.group.route.words if self.group.route is not None else ""

    @property
    def reduces_gradients(self) -> bool:
        """Whether the current step combines the gradients of all ranks before the update."""
        return not self.averages_locally

    @property
    def _master_copy_version(self) -> int | None:
        """How often the strategy has assigned the model's parameters from its own copy.

        Only a change of the count matters. None if there is no such copy, so that a loop's changes
        to the parameters last.
        """
        return None

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return whether the parameters must now be bitwise identical on all ranks.

        All ranks return the same value.

        Args:
            synchronized: True directly after `synchronize`; False directly after a step.
        """
        return False

    def count_all_reduce(self, array: Array, group: Group) -> None:
        """Add this rank's traffic for an all-reduce of `array` to `sent`."""
        self.sent += all_reduce_bytes(array.nbytes, group.size)

    def start(self) -> None:
        """Broadcast rank 0's parameters before the first step. Collective."""
        self.parameters._begin_training(self.run.seed)
        broadcast(self.parameters.values, comm=self.group, name="parameters")

    def _describe_arithmetic(self) -> list[str]:
        """Return a clause for each way in which the updates differ from the loop's own settings."""
        return []

    def _set_warmup_steps(self, steps: int) -> None:
        """Replace `run.warmup_steps`, in a loop whose length was unknown at first."""
        self.run = replace(self.run, warmup_steps=steps)

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """Handle gradients [start, stop) becoming final during the backward pass."""

    def add_gradient(self, slot: Slot, values: Array) -> None:
        """Add flat values, already summed over the ranks, to a parameter's reduced gradient."""
        self.parameters.gradients[slot.start : slot.stop] += values

    def synchronize(self) -> StepScalars:
        """Make the parameters identical on all ranks, for evaluation or a checkpoint. Collective.

        Returns:
            The failure and stop flags since the last synchronization, summed over the ranks.
        """
        return StepScalars()

    def average_optimizers(self) -> None:
        """Average the unsharded optimizer state over all ranks. Collective."""
        for name, array in (self.optimizer.state if self.optimizer else {}).items():
            all_reduce(array, comm=self.group, op="mean", name=name)

    # --- checkpoints: buffers are sharded in memory and full-length in the file ---
    def gather_full(self, array: Array) -> Array:
        """Gather a sharded optimizer buffer, and return it in full on every rank. Collective."""
        return array

    def load_shard(self, whole: Any, array: Array) -> None:
        """Copy this rank's part of the full host buffer `whole` into its shard `array`."""
        array[...] = self.parameters.ops.to_device(whole)

    def state(self) -> RunState:
        """Return the state needed to resume, other than the full parameters and optimizer buffers.

        Call this before `synchronize`: if replicas differ, the state includes the local parameters.
        """
        state = RunState()
        if self.optimizer is not None:
            state.set_numbers(own=True, updates=self.optimizer.count)
        return state

    def load_state(self, state: RunState) -> None:
        """Restore the result of `state`. Call this after `start`.

        Args:
            state: Entries that are used are removed from it. Missing entries keep their initial
                values.
        """
        if self.optimizer is not None:
            self.optimizer.count = int(state.take_number("updates", self.optimizer.count))

    def initialize(self, seed: int) -> None:
        """Initialize the parameters, independently of the number of ranks. Collective."""
        self.parameters._mark_all_set()
        initialize_together(self.parameters, self.group, self.context, seed)

    def values(self) -> Array:
        """Return the full flat parameter buffer. Collective."""
        return self.parameters.values

    def load_values(self, whole: Array) -> None:
        """Set the parameters from a full flat buffer on every rank. Collective."""
        self.parameters.values[...] = whole

    def share_values(self) -> None:
        """Distribute each rank's updated parameter shard to the other ranks. Collective."""

    def report(self) -> dict[str, Any]:
        """Return statistics of the run so far, such as bytes sent and staleness. Collective."""
        return {"sent_bytes": self.report_sent()}

    def report_sent(self) -> int:
        """Return the number of bytes that this rank has sent."""
        return self.sent


def describe_strategy(
    kind: type[Strategy], options: Any, run: RunInfo | None = None
) -> ActiveFeatures:
    """Return the features of a strategy and of its run, for the table of conflicts."""
    features = kind._features(options)
    if run is None:
        return features
    # Whole replicas gather parameters and batch statistics in the same order on every rank.
    is_ordered = kind.runs_in_lockstep(options) or (features.get("zero") and run.parts == 1)
    is_half = run.precision == "float16" or (run.precision == "bfloat16" and not run.host_memory)
    return features | {
        "no_lockstep": run.ranks > 1 and not is_ordered,
        "collective_layers": run.needs_collective,
        "parallel": run.parts > 1,
        "privacy": run.private,
        "gpu": not run.host_memory,
        "float16": run.precision == "float16",
        "half_copies": is_half and run.autocasts is False,
        "collective_reads": run.collective_reads,
        "momentum_cycle": run.changes_momentum,
        "per_tensor": run.per_tensor,
        "dense_updates": not run.sparse_updates,
    }
