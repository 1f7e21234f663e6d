"""The base class for averaging the gradients of PyTorch parameters over the ranks.

One such all-reduce is called an exchange. The subclass `BackwardExchange` runs it at the end of
each backward pass, like PyTorch's DDP. `StepExchange` runs it in the optimizer's step, like
Horovod.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable
from typing import Any

import torch

from mpidl import distributed as dist
from mpidl.adapter.batch_norm import NormReduction
from mpidl.base.log import logger
from mpidl.collectives import Group
from mpidl.config import SyncConfig
from mpidl.config.sync import recommend_recipe
from mpidl.distributed.groups import resolve_group
from mpidl.errors import ConfigError
from mpidl.fleet.pytorch import PYTORCH_ROUTES
from mpidl.fleet.stopping import stops
from mpidl.nn import FlatParameters
from mpidl.nn.ranks import describe_joined_norms, state_arithmetic
from mpidl.optim import RunState
from mpidl.sync import AllReduce, AsynchronousStrategy, StepScalars, SynchronousStrategy
from mpidl.sync.consistency import is_check_due
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.gradients import guard
from mpidl.torch.gradients.adam_steps import ADAMS
from mpidl.torch.gradients.buffer import Flags, GradientBuffer, RowSlot, signature_of
from mpidl.torch.gradients.rows import RowParameters, sum_sparse_gradients, unite_indices
from mpidl.torch.gradients.tracking import TrackedParameters, owner_of
from mpidl.torch.joining import members
from mpidl.torch.ranks import ProcessSet, context_of, group_of
from mpidl.torch.values import copy_optimizer_state, copy_parameters

STRATEGIES = ("allreduce", "local_sgd", "gossip")
COMPARED_LOSSES = 2  # the first loss of a closure alone may be equal because of the initialization


def _check_strategy(settings: SyncConfig) -> None:
    """Reject a strategy that cannot work with PyTorch's optimizers."""
    if settings.strategy in STRATEGIES:
        return
    reason = "needs one of mpidl's optimizers"
    if issubclass(settings.chosen, AsynchronousStrategy):
        reason = "is asynchronous: it must assign the steps to the ranks, and apply their updates"
    elif settings.strategy == "zero":
        reason = "shards the optimizer's state"
    raise ConfigError(
        f"a PyTorch optimizer cannot be used with {settings.strategy}, which {reason}",
        where="mpidl.torch",
        remedy=PYTORCH_ROUTES,
        agreed=True,
    )


class GradientExchange(ABC):
    """Keeps the parameters of a module or optimizer identical on all ranks.

    The buffer holds the parameters that have been trainable at some time. A rank reports a change
    of that set along with its gradients; all ranks then rebuild the buffer and exchange again.

    Args:
        settings: The strategy and its options.
        process_set: The ranks; None: all.
        module: The module whose parameters are tracked, if there is one.
        names: Names for the parameters of optimizers, by `id`.
        average: Whether gradients are averaged over the ranks rather than summed.

    Attributes:
        began: Whether autograd has produced gradients since the last exchange.
        counts_joined_ranks: Whether the zeros of ranks that have called `join` count in averages.

    Raises:
        ConfigError: The strategy cannot work with PyTorch's optimizers.
    """

    counts_joined_ranks = False

    def __init__(
        self,
        settings: SyncConfig,
        process_set: ProcessSet | None,
        *,
        module: Any = None,
        names: dict[int, str] | None = None,
        average: bool = True,
    ) -> None:
        _check_strategy(settings)
        self.settings, self.process_set, self.average = settings, process_set, average
        self.context = context_of(process_set)
        self.tracked = TrackedParameters(self, module, names or {})
        self.averages_locally = settings.strategy != "allreduce"
        self.began = False
        self._spans_world = self.context.size == dist.size()
        self._is_weighted = average and self._spans_world and not self.averages_locally
        batch_weights.weights_all_loaders |= self._is_weighted
        self._buffer: GradientBuffer | None = None
        is_plain = not self.averages_locally and settings.chosen.sums_gradients(settings.options)
        is_masked = getattr(settings.options, "masked", False)
        self._rows = RowParameters(is_allowed=is_plain and not is_masked and self.context.size > 1)
        self._member: int | None = None
        self._norm_calls = NormReduction.gpu_calls
        self._sends_early = False
        self._exchanges = 0
        self._were_identical: Callable[[], bool] | None = None  # see `_check_if_due`
        self._losses_were_equal: list[bool] = []

    @property
    def strategy(self) -> SynchronousStrategy | None:
        """Return the synchronization strategy, or None if no parameter is trainable."""
        return None if self._buffer is None else self._buffer.strategy

    @property
    def parameters(self) -> FlatParameters | None:
        """Return the flat parameter and gradient buffers, or None if no parameter is trainable."""
        return None if self._buffer is None else self._buffer.parameters

    @property
    def group(self) -> Group:
        """Return the group to use for collectives other than the gradient all-reduce."""
        return resolve_group(group_of(self.process_set)).group()

    @abstractmethod
    def on_gradient(self, tensor: Any) -> None:
        """Handle a gradient that autograd has accumulated into `tensor.grad`."""

    # --- the set of parameters ---
    def start(self) -> None:
        """Start tracking the parameters, and broadcast their values from rank 0. Collective."""
        self.tracked.take_over()
        self._broadcast(self.tracked.new)
        self.refresh()

    def allow_join(self) -> None:
        """Let ranks that have called `join` take part in later gradient all-reduces."""
        if self._member is None and self._spans_world and not self.averages_locally:
            self._member = members.add(self)

    def broadcast_new(self) -> None:
        """Broadcast newly added parameters and buffers from rank 0. Collective if any exist."""
        self.tracked.scan()
        if self.tracked.new:
            self._broadcast(self.tracked.new)

    def refresh(self) -> None:
        """Rebuild the buffer if the trainable parameters have changed. Collective."""
        self.tracked.scan()
        if any(self.context.allgather_object(self._is_outdated(), bool)):
            self._rebuild()

    def _broadcast(self, tensors: dict[str, Any]) -> None:
        self.tracked.new = {}
        replaced = {name: t for name, t in tensors.items() if self.tracked.replacements[name] > 2}
        if replaced:
            self.require_identical(
                replaced,
                "it is repeatedly replaced by a new Parameter",
                "update it in place, from values that are identical on all ranks",
            )
        copy_parameters(tensors, 0, group_of(self.process_set))

    def _is_buffered(self, tensor: Any) -> bool:
        buffer = self._buffer
        return tensor.requires_grad or (buffer is not None and id(tensor) in buffer.positions)

    def add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Track the parameters of an optimizer, and recommend the recipe if it is Adam."""
        self.tracked.add_optimizer(optimizer)
        if isinstance(optimizer, ADAMS) and self.context.is_root:
            for text in recommend_recipe(self.settings, self.context.size):
                logger.notice(text)

    def _is_outdated(self) -> bool:
        tensors = list(filter(self._is_buffered, self.tracked.named.values()))
        signature = [] if self._buffer is None else self._buffer.signature
        return bool(self.tracked.new) or signature_of(tensors) != signature

    def _rebuild(self) -> None:
        named, new = self.tracked.named, self.tracked.new
        used = {name: tensor for name, tensor in new.items() if tensor.grad is not None}
        self.require_identical(
            used,
            "it was first seen after a backward pass had used it",
            "call use_all_ranks or broadcast_parameters after you create a parameter",
        )
        self._broadcast(new)
        local = [name for name, tensor in named.items() if self._is_buffered(tensor)]
        trainable = set().union(*self.context.allgather_object(local, list[str]))
        self._rows.update(named, self.context)
        previous, self._buffer = self._buffer, None
        if previous is not None:
            previous.strategy.synchronize()
            previous.close()
        if chosen := {name: tensor for name, tensor in named.items() if name in trainable}:
            self._buffer = GradientBuffer(chosen, self.settings, self.context, self._rows.names)
            if previous is not None and self.averages_locally:  # keeps the averaging schedule
                vars(self._buffer.strategy)["count"] = vars(previous.strategy)["count"]
            elif previous is not None and isinstance(self._buffer.strategy, AllReduce):
                self._buffer.strategy.exchange.count = vars(previous.strategy)["exchange"].count
        if previous is None or len(chosen) > len(previous.slots):
            self._exchanges = 0

    # --- an exchange ---
    @property
    def weight(self) -> float:
        """Return the factor for this rank's loss: 1.0 unless the batch is split unevenly."""
        return batch_weights.weight if self._is_weighted else 1.0

    @property
    def _factor(self) -> float:
        return self.weight / self.context.size if self.average else 1.0

    def _begin(self) -> None:
        """Prepare the buffer when the first gradient of a new step arrives."""
        self.began = True
        buffer = self._buffer
        if self._norm_calls != NormReduction.gpu_calls:
            self.wait_for_backward()
        if buffer is not None and buffer.overlaps:
            self.tracked.scan()
            self._sends_early = not self._is_outdated()
            buffer.reclaim()

    def wait_for_backward(self) -> None:
        """Stop sending GPU buckets during backward passes, because these have other collectives.

        NCCL requires one order of calls on all ranks, but a rank that skips a layer completes its
        buckets at other points of the pass.
        """
        if self._buffer is not None and self._buffer.gpu is not None:
            self._buffer.overlaps = False

    def _send_early(self, tensor: Any) -> None:
        assert self._buffer is not None
        self._buffer.send_early(tensor, self._factor)

    def _all_reduce(self, contributing: set[int] | None, *, joined: bool = False) -> bool:
        """Replace local gradients by the all-reduced gradients. Collective.

        A parameter to which no rank contributes keeps its `grad`, which is usually None.

        Args:
            contributing: The `id`s of the parameters with new gradients; None: all that have one.
            joined: Whether this rank has run out of data, and so contributes no gradients.

        Returns:
            Whether every rank had data.
        """
        self.began = self._sends_early = False
        if not joined:
            self._announce()
        self.tracked.scan()
        if contributing is not None:  # parameters without a hook have reported nothing
            contributing.update(map(id, self.tracked.new.values()))
        scalars = self._scalars(joined)
        with torch.no_grad():
            sums = self._reduce_until_valid(scalars, contributing)
        self._record(sums)
        return sums.count == self.context.size

    def _announce(self) -> None:
        """Tell the ranks that have called `join` that a gradient all-reduce follows."""
        if self._member is not None:
            members.begin_step(self._member)

    def _scalars(self, joined: bool) -> StepScalars:
        stop = float(stops.requested)
        if joined:
            return StepScalars(stop=stop)
        return StepScalars(count=1.0, present=self.weight, stop=stop)

    def _record(self, sums: StepScalars) -> None:
        is_first = not self._exchanges and not dist.rank()
        if is_first and (names := batch_weights.norm_calls.take_new_layers()):
            state_arithmetic(describe_joined_norms(names, dist.size()))
        self._exchanges += 1
        if self._spans_world:
            stops.record(sums.stop)
        if problem := batch_weights.consume(is_mean=self.average, is_applied=self._is_weighted):
            raise ConfigError(
                f"cannot compute the gradient of the global batch: {problem}",
                where="mpidl.torch",
                remedy="choose a batch size that the number of ranks divides, and drop_last=True",
                agreed=True,
            )

    def _reduce_until_valid(
        self, scalars: StepScalars, contributing: Container[int] | None
    ) -> StepScalars:
        if self._buffer is None:
            self._rebuild()
        while (buffer := self._buffer) is not None:
            buffer.reclaim()
            if self._is_outdated() or self._rows.is_outdated(self.tracked.named):
                flags = buffer.empty_flags(outdated=True)
            else:
                flags = buffer.store(self._factor, contributing)
            sums = buffer.step(scalars, flags)
            flags = buffer.summed_flags()
            if flags.outdated:
                self._rebuild()
            elif not flags.modified:
                is_uneven = sums.count < self.context.size and sums.present
                scale = 1.0
                if is_uneven and self.average and not self.counts_joined_ranks:
                    scale = self.context.size / sums.present
                    buffer.parameters.gradients *= scale
                self._deliver(buffer, flags, scale)
                return sums
        return StepScalars(count=self.context.size)

    def _deliver(self, buffer: GradientBuffer, flags: Flags, scale: float = 1.0) -> None:
        for slot, dense, sparse in zip(buffer.slots, flags.dense, flags.sparse, strict=True):
            tensor = slot.tensor
            if sparse and isinstance(slot, RowSlot):
                total = sum_sparse_gradients(
                    tensor, self._factor * scale, group_of(self.process_set)
                )
                tensor.grad = total if self._keeps_sparse() else total.to_dense()
            elif sparse and not dense and self._keeps_sparse():
                is_sparse = tensor.grad is not None and tensor.grad.is_sparse
                local = tensor.grad if is_sparse else None
                slot.deliver_sparse(unite_indices(tensor, local, group_of(self.process_set))[0])
            elif dense or sparse:
                slot.deliver()

    def _keeps_sparse(self) -> bool:
        """Return whether sparse gradients stay sparse after the exchange."""
        return True

    def reduce_loss(self, loss: Any, scale: float = 1.0) -> Any:
        """All-reduce `scale` times a loss like the gradients, so that line searches agree."""
        if loss is None:
            return None
        is_tensor = isinstance(loss, torch.Tensor)
        local = loss.detach() if is_tensor else torch.tensor(loss, dtype=torch.float64)
        total = local * (self.weight * scale) if self.weight * scale else torch.zeros_like(local)
        dist.all_reduce(total, "mean" if self.average else "sum", group=group_of(self.process_set))
        if not self.average and self.context.size > 1:
            self._check_summed_loss(local, total)
        return total if is_tensor else total.tolist()

    def _check_summed_loss(self, local: torch.Tensor, total: torch.Tensor) -> None:
        """Log that a closure's loss is summed, and raise if the closure has summed it already."""
        ranks = self.context.size
        if self.context.is_root:
            state_arithmetic(f"the closure's loss and gradients are summed over {ranks} ranks")
        if len(self._losses_were_equal) >= COMPARED_LOSSES or not local.is_floating_point():
            return
        tolerance = ranks * torch.finfo(local.dtype).eps
        is_equal = bool(local.any()) and torch.allclose(total, local * ranks, tolerance, 0)
        self._losses_were_equal.append(all(self.context.allgather_object(is_equal, bool)))
        if self._losses_were_equal.count(True) == COMPARED_LOSSES:
            raise ConfigError(
                f"the closure returns the same loss on all ranks, so the optimizer would get "
                f"{ranks} times that loss",
                where="mpidl.torch",
                remedy="return this rank's own loss, without an allreduce",
                agreed=True,
            )

    # --- ranks that have joined ---
    def stand_in(self) -> None:
        """Contribute zeros to a gradient all-reduce of the ranks that still have data."""
        for tensor in self.tracked.named.values():
            tensor.grad = None
        self._all_reduce(None, joined=True)

    def broadcast_from(self, root: int) -> None:
        """Give all ranks the parameters and optimizer states of one rank. Collective."""
        copy_parameters(self.tracked.named, root, None)
        optimizers = [reference() for reference in self.tracked.optimizers]
        alive = [index for index, optimizer in enumerate(optimizers) if optimizer is not None]
        everywhere = set(alive).intersection(*self.context.allgather_object(alive, list[int]))
        for index in sorted(everywhere):
            copy_optimizer_state(optimizers[index], root)

    # --- consistency and checkpoints ---
    def check_consistency(self) -> None:
        """Check that the parameters are identical on all ranks. Collective.

        Raises:
            NumericsError: On every rank, with the name of the first parameter that differs.
        """
        if not self.averages_locally and self.context.size > 1:
            when = f"after {self._exchanges} gradient exchange(s)"
            guard.require_identical_tensors(self.group, self._replicated(), when=when)

    def require_identical(self, tensors: dict[str, Any], cause: str, remedy: str) -> None:
        """Raise NumericsError on all ranks if a tensor differs between them. Collective."""
        guard.require_identical_tensors(self.group, tensors, cause=cause, remedy=remedy)

    def _replicated(self) -> dict[str, Any]:
        """Return the parameters that must be identical on all ranks."""
        return self.tracked.named

    def _check_if_due(self) -> None:
        """Compare the replicas in some steps. A GPU's checksum is read a step later."""
        were_identical, self._were_identical = self._were_identical, None
        if were_identical is not None and not were_identical():
            self.check_consistency()
        if not is_check_due(self._exchanges) or self.context.size == 1:
            return
        gpu = None if self._buffer is None else self._buffer.gpu
        if gpu is None:
            self.check_consistency()
        else:
            self._were_identical = guard.start_comparison(self.group, self._compared(), gpu)

    def _compared(self) -> dict[str, Any]:
        """Return all tensors that `check_consistency` compares."""
        return self._replicated()

    def state(self) -> RunState:
        """Return this rank's synchronization state, such as a gradient compressor's residuals."""
        if self._buffer is None:
            return RunState()
        self._buffer.link_values()
        return self._buffer.strategy.state()

    def load_state(self, state: RunState) -> None:
        """Restore the result of `state`."""
        if self._buffer is not None:
            self._buffer.link_values()
            self._buffer.strategy.load_state(state)


def exchanges_of(tensors: Iterable[Any]) -> list[GradientExchange]:
    """Return the `GradientExchange` objects that manage these parameters, without duplicates."""
    return [owner for owner in dict.fromkeys(map(owner_of, tensors)) if owner is not None]
