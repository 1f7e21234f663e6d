"""Data parallelism for PyTorch modules: `DistributedDataParallel` and `use_all_ranks`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, get_args

import torch

from mpidl import distributed as dist
from mpidl.base.patches import private
from mpidl.distributed.groups import resolve_group
from mpidl.distributed.negotiation import CallRequest, synchronize_ranks
from mpidl.errors import ConfigError
from mpidl.fleet import DistributedStrategy
from mpidl.torch.batches.loader import share_batches
from mpidl.torch.batches.noise import separate_generators
from mpidl.torch.compression import settings_of
from mpidl.torch.gradients.backward import BackwardExchange
from mpidl.torch.gradients.replica import BufferRule, replicate
from mpidl.torch.gradients.tracking import is_lazy
from mpidl.torch.horovod.errors import with_horovod_errors
from mpidl.torch.losses.scales import LossDeclaration
from mpidl.torch.ranks import ProcessSet, group_of, init
from mpidl.torch.values import broadcast_together

# Tuning arguments of PyTorch's DDP, which are accepted and ignored
NOT_NEEDED = (
    "dim",
    "bucket_cap_mb",
    "find_unused_parameters",
    "check_reduction",
    "gradient_as_bucket_view",
    "static_graph",
    "init_sync",
)


class DistributedDataParallel(torch.nn.Module):  # type: ignore[misc]
    """Averages the gradients of a module over the ranks in each backward pass. Collective.

    Args:
        module: The module. Rank 0's parameters and buffers are broadcast to all ranks.
        device_ids: Ignored; the module stays on its device.
        output_device: Ignored.
        broadcast_buffers: Broadcast rank 0's buffers after each backward pass.
        process_group: The participating ranks; None for all.
        compression: The gradient compressor, as for `DistributedOptimizer`.
        options: Options of the allreduce strategy, as in the [sync] section. The tuning arguments
            of PyTorch's class, such as `bucket_cap_mb`, are ignored.
    """

    def __init__(
        self,
        module: Any,
        device_ids: Any = None,
        output_device: Any = None,
        *,
        broadcast_buffers: bool = True,
        process_group: ProcessSet | None = None,
        compression: Any = None,
        **options: Any,
    ) -> None:
        super().__init__()
        init()
        self.module = module
        self._group = process_group
        self._broadcasts_buffers = broadcast_buffers
        self._options = {name: value for name, value in options.items() if name not in NOT_NEEDED}
        if compression is not None:
            self._options["compression"] = settings_of(compression)
        self._exchange: _ModuleExchange | None = None
        self._started_exchange()

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the gradient synchronization, which is rebuilt."""
        return {**super().__getstate__(), "_exchange": None}

    def _started_exchange(self) -> _ModuleExchange:
        if self._exchange is None:
            settings = DistributedStrategy("allreduce", self._options).settings()
            self._exchange = _ModuleExchange(self.module, settings, self._group)
            self._exchange.broadcasts_buffers = self._broadcasts_buffers
            self._exchange.start()
        return self._exchange

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context in which backward passes accumulate gradients without an all-reduce."""
        exchange = self._started_exchange()
        was_on, exchange.is_on = exchange.is_on, False
        try:
            yield
        finally:
            exchange.is_on = was_on

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module."""
        is_new_copy = self._exchange is None and self.training and torch.is_grad_enabled()
        if is_new_copy and dist.is_initialized():
            self._started_exchange()
        return self.module(*args, **kwargs)


class _ModuleExchange(BackwardExchange):
    """Averages gradients, and then broadcasts rank 0's buffers.

    PyTorch's DDP broadcasts the buffers before the next forward pass instead. The values are the
    same, but broadcasting earlier lets a single rank run an evaluation without the others.
    """

    broadcasts_buffers = True

    @with_horovod_errors
    def _announce(self) -> None:
        """Raise if any rank has called `join`, because it would miss the buffer broadcast."""
        if self.context.size > 1:
            members = resolve_group(group_of(self.process_set))
            synchronize_ranks(members, CallRequest("DistributedDataParallel"))

    def finish(self, *, everything: bool = False) -> None:
        """Average the new gradients and broadcast the buffers. Collective."""
        super().finish(everything=everything)
        if self.broadcasts_buffers and self.context.size > 1:
            tables = map(private.buffer_table, self.tracked.layers.values())
            buffers = (each for table in tables for each in table.values() if each is not None)
            dense = [each for each in buffers if not is_lazy(each) and not each.is_sparse]
            broadcast_together(dense, self.group)


def _check_choice(name: str, value: str | None, choices: tuple[str, ...]) -> None:
    if value is not None and value not in choices:
        raise ConfigError(
            f"{name} must be one of {', '.join(map(repr, choices))}, but is {value!r}",
            where="use_all_ranks",
            remedy="omit it, unless an error asks for it",
            agreed=True,
        )


def use_all_ranks(
    module: Any,
    optimizer: Any,
    loader: Any,
    *,
    loss: LossDeclaration | None = None,
    quiet: bool = True,
    synchronized: bool = True,
    buffers: BufferRule | None = None,
    **options: Any,
) -> Any:
    """Make a single-process training loop run on all ranks, with the same result. Collective.

    Gradients are averaged when `backward` returns, so clipping, `GradScaler`, accumulation and
    further optimizers need no change. The loss must consist of means and sums over the samples,
    which may be weighted or masked, and of penalties. Batch norms use the statistics of the global
    batch, and ranks that were seeded equally get different random numbers. A loop with several
    modules calls this function once for each.

    Args:
        module: Starts with rank 0's parameters and buffers on all ranks. No layer is replaced.
        optimizer: Any PyTorch optimizer. Its parameters outside `module` are trained too.
        loader: A `torch.utils.data.DataLoader` that yields global batches, or the result of an
            earlier call.
        loss: Needed only if an error asks for it. "sum": the factors of the loss's sums are
            constants. "mean": they divide by a count of the rank's samples. "per_rank": average
            the losses of the ranks, whatever they are. It applies to all losses of this loader.
        quiet: Only rank 0 writes to stdout from now on; all ranks still write to stderr.
        synchronized: If False, batch norm uses each rank's own samples, as in DDP. This is needed
            if the ranks may run different batch norm layers, as with stochastic depth.
        buffers: Needed only if the module updates a buffer from its samples, outside batch norm.
            "mean" averages it after each backward pass, and "per_rank" lets it differ.
        options: Options of the strategy allreduce, as in the section [sync].

    Returns:
        A loader that yields this rank's part of each batch. Like the result of `resumable`, it
        seeds each sample, and has `state_dict` and `load_state_dict`.

    Raises:
        ConfigError: An iterable dataset has no `state_dict`, the ranks have split the dataset
            differently, or an option is unknown. `backward` raises it on all ranks for a loss that
            couples samples, or that has a sum with a factor of unknown meaning.

    Example:
        >>> import torch
        >>> from mpidl.torch import use_all_ranks
        >>> model = torch.nn.Linear(3, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> loader = torch.utils.data.DataLoader(torch.ones(8, 3), batch_size=4)
        >>> for x in use_all_ranks(model, optimizer, loader):
        ...     optimizer.zero_grad()
        ...     model(x).square().mean().backward()
        ...     optimizer.step()
        ...     print(len(x))  # 2 on each of two ranks
        4
        4
    """
    _check_choice("loss", loss, get_args(LossDeclaration))
    _check_choice("buffers", buffers, get_args(BufferRule))
    shared = share_batches(loader)
    shared.loss_review.declare(loss, synchronized=synchronized)
    shared.loss_review.activate()
    if "compression" in options:
        options["compression"] = settings_of(options["compression"])
    settings = DistributedStrategy("allreduce", options).settings()
    exchange = replicate(module, optimizer, settings, synchronized=synchronized, buffers=buffers)
    shared.epoch_callbacks += [exchange.broadcast_new, shared.loss_review.activate]
    separate_generators()
    if quiet and dist.rank():
        sys.stdout = open(os.devnull, "w")  # for the rest of the program
    return shared
