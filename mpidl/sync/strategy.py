"""What the training engine asks of every strategy for combining the work of all ranks.

There are two contracts over this base: `SynchronousStrategy`, whose ranks take each step together
(mpidl.sync.synchronous), and `AsynchronousStrategy`, whose ranks do not wait for each other
(mpidl.sync.asynchronous).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce, broadcast
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.former import provide_former_names, with_former_names
from mpidl.former.rows import find
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.optim import Optimizer, RunState
from mpidl.options import Section
from mpidl.sync.initial import initialize_together


@dataclass(frozen=True)
class RunInfo:
    """What a strategy may know of a run besides the parameters.

    Attributes:
        ranks: How many ranks train; 0: not known yet.
        micro_batches: How many micro-batches a step has, over all ranks.
        precision: The type that activations and matrix products have.
        optimizer: Its name, for messages.
        per_tensor: Whether the optimizer looks at whole tensors.
        sparse_updates: Whether the optimizer leaves elements without a gradient alone.
        saves_within_epochs: Whether there are checkpoints within epochs.
        collective_reads: Whether all ranks read their data together.
        needs_collective: Whether a pass of the model waits for the other ranks (batch norm).
        host_memory: Whether the parameters lie in host memory, on all ranks.
        mixed: Whether they do on some ranks only.
        private: Whether the training is differentially private.
        parts: Ranks that a replica of the model is divided among.
        changes_momentum: Whether the schedule of the learning rate changes the momentum too.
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

    @property
    def exact(self) -> bool:
        """Whether these ranks can compute the same bits as one (see mpidl.train.step.accumulation).

        They are a power of two, and each has whole micro-batches.
        """
        return self.ranks & (self.ranks - 1) == 0 and self.micro_batches % max(self.ranks, 1) == 0


@with_former_names
@dataclass
class StepScalars:
    """The scalars of one step: this rank's, or sums over all ranks.

    Attributes:
        loss: Sum of the losses of samples.
        failed: Ranks on which something went wrong.
        stop: Ranks that were asked to stop by a signal.
        count: Samples that `loss` and `correct` are sums over.
        written: Ranks that have done what they had to do for a checkpoint in the background.
        due: Not 0: it is time for a checkpoint.
        present: Samples, each by the share of its positions that have a target; 0: not known, as
            where all have.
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
        """Over the positions that have a target."""
        return self.loss / (self.present or max(self.count, 1))

    @property
    def correction(self) -> float:
        """Factor of a gradient that was divided by all samples, also those without a target."""
        return self.count / self.present if self.present else 1.0

    def row(self, dtype: DTypeLike) -> NDArray[Any]:
        """The fields in their order; `dataclasses.astuple` copies deeply and takes 5 us more."""
        return np.array(list(vars(self).values()), dtype)

    def write(self, parameters: FlatParameters) -> None:
        """Into the spare elements behind the gradients, to travel in the same message."""
        own = self.row(parameters.spare.dtype)
        parameters.spare[: own.size] = parameters.ops.to_device(own)

    @classmethod
    def read(cls, parameters: FlatParameters) -> Self:
        """From the spare elements behind the gradients."""
        return cls(*parameters.ops.to_host(parameters.spare[: cls.NUMBER]).tolist())

    def add(self, other: StepScalars) -> None:
        """Add all fields, in place."""
        for field in fields(self):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    @classmethod
    def tree_sum(cls, leaves: Sequence[StepScalars], dtype: DTypeLike = np.float32) -> StepScalars:
        """Sum the scalars of micro-batches in the order and precision of their gradients.

        So the sums over all ranks do not depend on the number of ranks either (see
        mpidl.train.step.accumulation).

        Args:
            leaves: The scalars of each micro-batch of this rank.
            dtype: The type of the gradients, which the sum is computed in.
        """
        if len(leaves) == 1:
            return leaves[0]
        rows = [leaf.row(dtype) for leaf in leaves]
        while len(rows) > 1:
            pairs = [a + b for a, b in zip(rows[::2], rows[1::2], strict=False)]
            rows = pairs + rows[2 * len(pairs) :]
        return cls(*rows[0].tolist())


StepScalars.NUMBER = len(fields(StepScalars))


@with_former_names
class Strategy(ABC):
    """One way of combining the work of all ranks over the flat buffers.

    Args:
        parameters: The model's. A strategy that partitions or shares them lets them use another
            storage.
        options: An object of the class `Options`; None: the defaults.
        run: What is known of the run; None: only ranks and backend.

    Raises:
        ConfigError: See `check`.

    Attributes:
        shard: The parameters that this rank's optimizer changes, and the gradients it takes.
        optimizer: Changes the shard. Set by whoever makes both: an optimizer can be made
            only when the strategy has said what its shard is.
        replicated: Between steps every rank has the whole state, so that the others can go on
            without it.
        sent: Bytes that this rank has put on the wire.
        quarantined: Ranks that do not count any more, since this job began, as it has happened.
        sums: The scalars of the current step, summed over the ranks whose gradients are.
        partition: The elements [start, stop) of the whole model that lie in this rank's shard, one
            behind the other, where each lies in one shard only; None: `gather_full` combines them.
    """

    class Options(Section, frozen=True):
        """A strategy without options."""

    # Gradients are divided by the samples of this rank instead of those of the global batch:
    # replicas or updates are averaged, not gradients summed
    averages_locally: ClassVar[bool] = False
    # The result does not depend on how many samples of a batch each rank has
    admits_unequal_shares: ClassVar[bool] = False
    # Takes the gradients of each micro-batch, since there is no memory for their sum on one rank
    reduces_micro_batches: ClassVar[bool] = False
    # Works in windows of MPI, which do not survive the loss of a rank
    uses_windows: ClassVar[bool] = False
    replicated: bool = False
    # Works on the part of the model that a rank holds, and needs nothing of the others'
    takes_parts: ClassVar[bool] = False
    # Gradients leave during backward; so the passes cannot be one graph of the device
    overlaps: bool = False
    # Gradients are sent before the backward pass has ended, by the host or on a stream
    sends_early: bool = False
    # Gradients outside the flat buffer may be summed by a plain all-reduce
    allows_extra_gradients: bool = False
    # What compression leaves out of a gradient arrives in later steps
    has_error_feedback: bool = False
    # Each rank that computes a step also calls the update, on all ranks together if
    # `reduces_gradients`. Only then can parameters without a gradient be skipped.
    updates_in_step: ClassVar[bool] = False
    sums: StepScalars = StepScalars()
    partition: Sequence[tuple[int, int]] | None = None

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if not cls.__module__.startswith("mpidl."):
            find("mpidl.sync.former_subclasses:adapt")(cls)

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
        self.group = Group(context.comm, name=type(self).__name__)
        self.group.mixed |= self.run.mixed
        if not on_host and not self.group.mixed and self.group.size > 1:
            chosen = getattr(self.options, "algorithm", "auto")
            named = "" if chosen in ("auto", "nccl") else f'sync.algorithm = "{chosen}"'
            self.group.connect_devices(messages=named)
        self.shard: FlatParameters | ParameterShard = parameters
        self.optimizer: Optimizer | None = None
        self.sent = 0
        self.quarantined: list[int] = []

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Refuse what cannot work together.

        Called when the configuration is read, and again when ranks and model are known.

        Raises:
            ConfigError: This strategy cannot work in such a run.
        """
        if run.parts > 1 and not cls.takes_parts:
            raise ConfigError(
                "this strategy needs whole models, but [parallel] divides them",
                setting="sync.strategy",
                remedy="use allreduce or zero, or remove the section [parallel]",
            )
        if run.needs_collective and run.ranks > 1 and not cls.runs_in_lockstep(options):
            raise ConfigError(
                "the model has batch norm over all ranks, or divides its experts: they must then "
                "take each pass together; with this strategy they do not",
                setting="sync.strategy",
                remedy="use allreduce or zero (stage 1 or 2 with [parallel]); with batch norm "
                "also local_sgd or gossip, or set synchronized = false in the model",
            )

        if run.private and not cls.sums_gradients(options):
            raise ConfigError(
                "differential privacy needs the exact sum of all ranks' gradients, to which noise "
                "is added; this strategy has none, or changes or measures gradients before",
                setting="sync.strategy",
                remedy='set sync.strategy = "allreduce" without compression and noise_scale, or '
                '"zero" with stage = 1',
            )

    @classmethod
    def sums_gradients(cls, options: Any) -> bool:
        """Whether gradients do nothing but add up over all ranks, for the optimizer."""
        return False

    @classmethod
    @abstractmethod
    def runs_in_lockstep(cls, options: Any) -> bool:
        """Whether all ranks run the same number of passes, one by one."""

    @classmethod
    def training_ranks(cls, options: Any, ranks: int) -> int:
        """How many of `ranks` train: the first ones."""
        return ranks

    @property
    def way(self) -> str:
        """How gradients or parameters travel between GPUs, and why; "" where there are none."""
        return self.group.route.words if self.group.route is not None else ""

    @property
    def reduces_gradients(self) -> bool:
        """Whether all ranks update together in the current step, from their combined gradients."""
        return not self.averages_locally

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return whether the ranks must hold the same bits now; the same answer on all ranks.

        Args:
            synchronized: `synchronize` has just returned; otherwise a step has just ended.
        """
        return False

    def count_all_reduce(self, array: Array, group: Group) -> None:
        """Add to `sent` what a rank sends of an all-reduced array."""
        self.sent += all_reduce_bytes(array.nbytes, group.size)

    def start(self) -> None:
        """Before the first step: rank 0's parameters reach every rank. Collective."""
        self.parameters.initialize_if_untouched(self.run.seed)
        broadcast(self.parameters.values, comm=self.group, name="parameters")

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """During backward: the gradients [start, stop) are final and may leave."""

    def synchronize(self) -> StepScalars:
        """A point of consistency, before evaluation and checkpoints. Collective.

        Afterwards all ranks hold the same parameters.

        Returns:
            What has failed or asked to stop since the ranks last met, summed over them.
        """
        return StepScalars()

    def average_optimizers(self) -> None:
        """Replace the states of whole optimizers, one on each rank, by their mean. Collective."""
        for name, array in (self.optimizer.state if self.optimizer else {}).items():
            all_reduce(array, comm=self.group, op="mean", name=name)

    # --- checkpoints: a buffer of the shard's length here, of the whole model's in the file ---
    def gather_full(self, array: Array) -> Array:
        """A buffer of the optimizer over the whole model. Collective.

        Args:
            array: (shard length,).

        Returns:
            (parameters length,), on every rank.
        """
        return array

    def load_shard(self, whole: Any, array: Array) -> None:
        """Fill this rank's part of a buffer from one over the whole model.

        Args:
            whole: (parameters length,), on the host.
            array: (shard length,).
        """
        array[...] = self.parameters.ops.to_device(whole)

    def state(self) -> RunState:
        """What a resumed run needs besides the parameters and optimizer buffers of the whole model.

        Asked for before `synchronize`, which may change it: where replicas differ each rank's own
        parameters are in it.
        """
        state = RunState()
        if self.optimizer is not None:
            state.set_numbers(own=True, updates=self.optimizer.count)
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned, after `start`.

        Args:
            state: What is used is taken out of it; what is missing starts anew.
        """
        if self.optimizer is not None:
            self.optimizer.count = int(state.take_number("updates", self.optimizer.count))

    def initialize(self, seed: int) -> None:
        """Fill the parameters; the same whatever the number of ranks. Collective."""
        initialize_together(self.parameters, self.group, self.context, seed)

    def values(self) -> Array:
        """The parameters of the whole model, (parameters length,). Collective."""
        return self.parameters.values

    def load_values(self, whole: Array) -> None:
        """Set the parameters from those of the whole model, on every rank. Collective."""
        self.parameters.values[...] = whole

    def share_values(self) -> None:
        """Make the model compute with the current values of all shards. Collective."""

    def report(self) -> dict[str, Any]:
        """Figures of the run so far for people and comparisons. Collective.

        Returns:
            Bytes sent, staleness, memory.
        """
        return {"sent_bytes": self.report_sent()}

    def report_sent(self) -> int:
        """Bytes that this rank has put on the wire."""
        return self.sent


provide_former_names(__name__)
