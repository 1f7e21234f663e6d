"""Runs the forward passes of the micro-batches of a global batch, which `step.gather` couples.

With one micro-batch on a rank, a gather is a collective inside the pass. With several, each pass is
abandoned at the first gather whose result is unknown. Once all have arrived, the parts are
exchanged, the state of the module is rolled back, and the passes start again with the same seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from mpidl.assembly.custom.exchange import BatchPeers, PassEvent, diverged
from mpidl.nn.torch.step.batches import map_leaves
from mpidl.nn.torch.step.gather import (
    Attach,
    EncodedTensor,
    GatheredTensor,
    concatenate,
    is_repeated,
    list_tensors,
)
from mpidl.nn.torch.step.layer import StepModule, StepPass
from mpidl.nn.torch.step.terms import Terms, check_differentiable, parse_result, step_error
from mpidl.step import StepContext

Call = tuple[Any, StepContext]  # a micro-batch and its position


class GatherPending(BaseException):
    """Abandons a pass at a gather. Not an `Exception`, because it passes through user code."""

    def __init__(self, parts: list[EncodedTensor]) -> None:
        super().__init__()
        self.parts = parts


@dataclass
class GatherLink:
    """Connects a gathered tensor with the autograd graph of one micro-batch.

    Attributes:
        part: The tensor that the micro-batch has contributed.
        rows: The rows of `part` in the gathered tensor.
        leaf: Receives the gradient of the gathered tensor.
    """

    part: Any
    rows: slice
    leaf: Any


@dataclass
class MicroPass:
    """The finished forward pass of a micro-batch.

    Attributes:
        links: One for each gathered tensor that requires a gradient, in the order of the calls.
    """

    step_pass: StepPass
    terms: Terms
    links: list[GatherLink] = field(default_factory=list)


class ForwardPasses:
    """The forward passes of this rank for one global batch.

    Args:
        method: The step method to call.
        is_alone: This rank has a single micro-batch, so a gather can wait for the other ranks.
        clone: Give the step copies of the batches.

    Attributes:
        gathers: The results of the calls of `step.gather` so far.
    """

    def __init__(
        self,
        layer: StepModule,
        method: str,
        exchange: BatchPeers,
        *,
        is_alone: bool,
        clone: bool = False,
    ) -> None:
        self._layer = layer
        self._method = method
        self._exchange = exchange
        self._is_alone = is_alone
        self._restore: Callable[[], None] | None = None
        self._clone = clone
        self._where = f"{layer.title}, {method}"
        self._first = 0  # index of this rank's first micro-batch among those that have run
        self._is_running = False
        self.gathers: list[list[GatheredTensor]] = []

    def prepare_repeats(self) -> None:
        """Save the state of the module and protect the batches, if gathers would repeat passes."""
        if not self._is_alone:
            self._restore, self._clone = self._layer.save_state(), True

    def run_all(self, calls: Sequence[Call | None]) -> tuple[list[MicroPass | None], int]:
        """Run the passes, and agree with the other ranks on the form of the loss. Collective.

        Stops after the first pass if its backward pass needs nothing from the later ones.

        Args:
            calls: None for a micro-batch without samples.

        Returns:
            The passes of the first or of all micro-batches, and the number of terms of the loss.
        """
        while True:
            passes, parts, state = self._run_round(calls)
            event, terms = self._exchange.agree(state, self._where)
            if event == PassEvent.RETURN:
                return passes, terms
            if self._is_alone or self._restore is not None:
                self._complete_gather(parts)
            if self._restore is not None:
                self._restore()
            else:  # the round is repeated, now from a known state
                self.prepare_repeats()

    def _run_round(
        self, calls: Sequence[Call | None]
    ) -> tuple[list[MicroPass | None], list[list[EncodedTensor]], tuple[int, int] | None]:
        passes: list[MicroPass | None] = []
        parts, state, position = [], None, 0
        for call in calls:
            if call is None:
                passes.append(None)
                continue
            try:
                passes.append(micro_pass := self.run(call, position))
                latest = PassEvent.RETURN, len(micro_pass.terms.loss)
            except GatherPending as pending:
                parts.append(pending.parts)
                latest = PassEvent.GATHER, 0
            if state is not None and latest != state:
                raise diverged(state, latest, self._where)
            state, position = latest, position + 1
            if state == (PassEvent.RETURN, 1) and not self.gathers:
                break
        return passes, parts, state

    def run(self, call: Call, position: int = 0) -> MicroPass:
        """Run one pass.

        Args:
            position: Index of the micro-batch among those of this rank that run.

        Raises:
            GatherPending: It needs the parts of other micro-batches of this rank.
        """
        batch, context = call
        links: list[GatherLink] = []
        count, is_training = 0, context.split == "train"

        def gather(structure: Any) -> Any:
            nonlocal count
            tensors = list_tensors(structure, self._where)
            if not len(context.samples):
                tensors = [tensor[:0] for tensor in tensors]
            if count == len(self.gathers):
                self._wait_for_parts([EncodedTensor.of(tensor) for tensor in tensors])
            pairs, count = zip(tensors, self.gathers[count], strict=True), count + 1
            results = (self._attach(*pair, self._first + position, links) for pair in pairs)
            return map_leaves(lambda _: next(results), structure)

        self._is_running = True
        try:
            with self._layer.gathering():
                this = self._layer.run(self._method, batch, context, gather, clone=self._clone)
                if count < len(self.gathers):
                    raise diverged((PassEvent.GATHER, 0), (PassEvent.RETURN, 0), self._where)
                terms = parse_result(this.result, context.samples, this.where)
                if is_training and self._layer.needs_gradient:
                    check_differentiable(terms, context.samples, this.where)
        finally:
            self._is_running = False
        this.result = None
        return MicroPass(this, terms, links) if is_training else MicroPass(this, terms.detached())

    def _wait_for_parts(self, parts: list[EncodedTensor]) -> None:
        if not self._is_alone:
            raise GatherPending(parts)
        self._exchange.agree((PassEvent.GATHER, 0), self._where)
        self._complete_gather([parts])

    def _complete_gather(self, parts: list[list[EncodedTensor]]) -> None:
        every, self._first = self._exchange.collect(parts, list[EncodedTensor])
        self.gathers.append(concatenate(every, self._where))

    def _attach(
        self, part: Any, gathered: GatheredTensor, index: int, links: list[GatherLink]
    ) -> Any:
        rows = gathered.rows(index)
        if not self._is_alone and not is_repeated(part, gathered.values[rows]):
            raise step_error(
                "a repeated forward pass must give step.gather the same values, but gave others",
                self._where,
                "keep state and generators in attributes of the module, or set "
                "train.micro_batches to the number of ranks, which repeats no pass",
            )
        values = gathered.values.to(part.device)
        if not gathered.requires_grad:
            return values.clone()
        links.append(GatherLink(part, rows, values.detach().requires_grad_()))
        return Attach.apply(links[-1].leaf, part, self._reject_inner_gradient)

    def _reject_inner_gradient(self) -> None:
        if self._is_running:
            what = "a step cannot call autograd through step.gather"
            raise step_error(what, self._where, "take the derivative first, and gather the result")
