"""Averages gradients over the ranks in the optimizer's `step` or `synchronize`, as Horovod does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary, proxy

import torch

from mpidl.base.patches.private import graph_task_id
from mpidl.nn.ranks import state_arithmetic
from mpidl.sync import StepScalars
from mpidl.sync.synchronous.averaging import ParameterAveraging
from mpidl.torch.gradients.adam_steps import ADAMS, TorchAdamSteps
from mpidl.torch.gradients.exchange import GradientExchange

# The exchange that got the first gradient of the latest backward pass, by the id of that pass
_first_in_pass: WeakValueDictionary[int, GradientExchange] = WeakValueDictionary()


class StepExchange(GradientExchange):
    """All-reduces the gradients of an optimizer's parameters when the optimizer takes a step.

    Until then `grad` is the local gradient. Buckets may be sent from a copy during the last
    backward pass; they are sent again if the loop changes a gradient afterwards.

    Attributes:
        passes: The expected number of backward passes per step.
        sparse_as_dense: Whether sparse gradients become dense if the optimizer accepts that.
        is_compressed: Whether a lossy compressor is applied to the gradients.
    """

    passes = 1
    sparse_as_dense = is_compressed = False
    counts_joined_ranks = True

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._arrivals: Counter[int] = Counter()

    @property
    def is_repeatable(self) -> bool:
        """Return whether a second all-reduce would leave the gradients as they are."""
        return self.average and not self.is_compressed

    def on_gradient(self, tensor: Any) -> None:
        """Start sending a gradient if this is the last backward pass of the step."""
        if not self.began:
            # The buckets of two optimizers in one pass would have no common order.
            if (first := _first_in_pass.get(graph_task_id(), self)) is not self:
                first.wait_for_backward()
                self.wait_for_backward()
            _first_in_pass.clear()
            _first_in_pass[graph_task_id()] = first
            self._begin()
            self._arrivals.clear()
        if self._sends_early:
            self._arrivals[id(tensor)] += 1
            if self._arrivals[id(tensor)] == self.passes:
                self._send_early(tensor)

    def synchronize(self) -> None:
        """Replace the local gradients by the all-reduced gradients. Collective."""
        if self._all_reduce(None):
            self._check_if_due()

    def local_step(self, update: Callable[[], None]) -> None:
        """Take a step of a strategy that averages parameters instead of gradients. Collective."""
        self.began = False
        self.tracked.scan()
        if self._buffer is not None:
            self._buffer.link_values()
        if self._is_outdated():
            self._rebuild()
        buffer = self._buffer
        if buffer is None:
            update()
            return
        strategy = buffer.strategy
        assert isinstance(strategy, ParameterAveraging)
        averages_gradients = vars(strategy)["count"] < strategy.run.warmup_steps
        optimizer = self.tracked.optimizers[0]()
        if isinstance(optimizer, ADAMS):
            strategy._step_length.adam = TorchAdamSteps(proxy(optimizer))
        if not self._exchanges and self.context.is_root:
            for clause in strategy._describe_arithmetic():
                state_arithmetic(f"{self.settings.strategy}: {clause}")
        flags = buffer.empty_flags(outdated=False)
        if averages_gradients:
            buffer.reclaim()
            with torch.no_grad():
                flags = buffer.store(1.0, None)

        def update_replica() -> None:
            if averages_gradients:
                with torch.no_grad():
                    self._deliver(buffer, buffer.summed_flags())
            update()
            buffer.link_values()  # an optimizer may assign `.data`

        scalars = StepScalars(count=1.0, stop=self._scalars(False).stop)
        self._record(buffer.step(scalars, flags, update_replica))

    def _keeps_sparse(self) -> bool:
        """Return whether the optimizer requires sparse gradients, or is known to accept them."""
        optimizer = self.tracked.optimizers[0]()
        if not isinstance(optimizer, torch.optim.SGD | torch.optim.Adagrad):
            return isinstance(optimizer, torch.optim.SparseAdam)
        needs_dense = any(g["weight_decay"] or g.get("fused") for g in optimizer.param_groups)
        return not (needs_dense or self.sparse_as_dense)

    def _replicated(self) -> dict[str, Any]:
        """Return the trainable parameters. As in Horovod, frozen ones may differ by rank."""
        named = self.tracked.named
        return {name: tensor for name, tensor in named.items() if self._is_buffered(tensor)}
