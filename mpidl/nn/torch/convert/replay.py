"""Replay of traced calls, mainly on index tensors to find out where reshapes move elements."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from mpidl.nn.torch.convert.trace import Tensor, TracedCall

MOVES = {
    "alias",
    "chunk",
    "clone",
    "contiguous",
    "expand",
    "flatten",
    "getitem",
    "permute",
    "reshape",
    "select",
    "slice",
    "split",
    "split_with_sizes",
    "squeeze",
    "t",
    "transpose",
    "unbind",
    "unflatten",
    "unsafe_view",
    "unsqueeze",
    "view",
}


def replay(call: TracedCall, known: Callable[[Any], Any]) -> Any:
    """Evaluate a call, recursively evaluating its arguments.

    Args:
        known: Returns the value of a call or tensor, or None if it is not known.
    """

    def value(argument: Any) -> Any:
        if isinstance(argument, (list, tuple)):
            return [value(item) for item in argument]
        if not isinstance(argument, (TracedCall, Tensor)):
            return argument
        result = known(argument)
        if result is None and isinstance(argument, TracedCall):
            result = replay(argument, known)
        if result is None:
            call.refuse("an argument must be constant, but is not known before the run")
        return result

    arguments = {name: value(item) for name, item in call.arguments.items()}
    if call.op == "getitem":
        return arguments["0"][arguments["1"]]
    return call.target(**arguments)


def moved(call: TracedCall) -> TracedCall | None:
    """Return the input of a call that only rearranges elements, or None for other calls."""
    return call.inputs[0] if call.op in MOVES and call.inputs else None


def elements(call: TracedCall) -> tuple[Tensor, Any]:
    """Return the parameter that a call rearranges, and each result element's index in it."""
    parameters: list[Tensor] = []

    def known(argument: Any) -> Any:
        if not isinstance(argument, Tensor):
            return None
        if argument.value is not None:  # a buffer, such as the numbers of positions
            return argument.value
        parameters.append(argument)
        return torch.arange(torch.Size(argument.shape).numel()).reshape(argument.shape)

    numbers = replay(call, known)
    if len(parameters) != 1 or numbers.is_floating_point():
        call.refuse("the value must be a rearrangement of exactly one parameter")
    return parameters[0], numbers
