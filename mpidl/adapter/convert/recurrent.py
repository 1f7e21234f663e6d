"""Conversion of LSTMs and GRUs, including stacked and bidirectional ones."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np

from mpidl.adapter.convert import axes
from mpidl.adapter.convert.context import Counterpart, TracedOperation, plain
from mpidl.adapter.convert.trace import TracedCall
from mpidl.adapter.convert.weights import LayerInitializer, WeightOrigin, source
from mpidl.nn.layer import Layer
from mpidl.nn.layers.recurrent import GRU, LSTM
from mpidl.nn.layers.reshape import AlongAxis, Pick

KINDS = {"lstm": LSTM, "gru": GRU}
PARTS = "x.weight", "h.weight", "x.bias", "h.bias"  # in the module's order
ONE = "recurrent"  # the operation of one layer in one direction


def part_recurrent(calls: Iterable[TracedCall]) -> None:
    """Split each LSTM or GRU call into one call per layer and direction."""
    order = list(calls)
    expanded = {}
    for call in order:
        if call.op in KINDS:
            with call.understood():
                expanded[call] = _layers(call)
    for call in order:
        if call.op == "getitem" and call["0"] in expanded:
            outputs, states = expanded[call["0"]]
            if call["1"] == 0:
                call.op, call.arguments = "alias", {"self": outputs}
            elif call["1"] == 1:
                call.op, call.arguments = "states", {"several": states}
            else:
                call.refuse("using the cell states of an LSTM is not supported")
    for call in order:
        before = call.arguments.get("self")
        if isinstance(before, TracedCall) and before.op == "states":
            _choose_state(call, before["several"])


def _choose_state(call: TracedCall, states: list[TracedCall]) -> None:
    """Rewrite a call that indexes the stacked final states of an RNN to use the selected state."""
    if call.op == "select" and call["dim"] == 0:
        state = states[call["index"]]
    elif len(states) == 1 and call.size == states[0].size:
        state = states[0]
    else:
        call.refuse("using several states of a recurrent layer together is not supported")
    call.op, call.arguments = "alias", {"self": state}


def _layers(call: TracedCall) -> tuple[TracedCall, list[TracedCall]]:
    """Expand an LSTM or GRU call into its layers and directions.

    Returns:
        The output sequence, and the final state of each layer and direction.
    """
    if call.op == "lstm" and len(call["params"]) % (2 + 2 * call["has_biases"]):
        call.refuse("proj_size has no counterpart")
    _check_states(call)
    if not call["batch_first"]:
        call.refuse(
            "batch_first=False is not supported unless the input is transposed from batch-first"
        )
    at = call["input"]
    parameters, count = call["params"], 4 if call["has_biases"] else 2
    groups = [parameters[at : at + count] for at in range(0, len(parameters), count)]
    directions = 1 + call["bidirectional"]
    states = []
    for index in range(call["num_layers"]):
        if index and call["dropout"] and call["train"]:
            arguments = {"input": at, "p": call["dropout"], "train": True}
            at = TracedCall("dropout", arguments, at.size, call.where)
        outputs = []
        for back in range(directions):
            tensors = groups[index * directions + back]
            if not all(hasattr(tensor, "name") for tensor in tensors):
                call.refuse("computed weights are not supported")
            size = (*at.size[:2], tensors[1].shape[1])
            arguments = {"input": at, "weights": tensors, "back": bool(back), "kind": call.op}
            outputs.append(TracedCall(ONE, arguments, size, call.where))
            last = {"self": outputs[-1], "dim": 1, "index": 0 if back else size[1] - 1}
            states.append(TracedCall("select", last, (size[0], size[2]), call.where))
        if directions == 1:
            at = outputs[0]
        else:
            size = (*size[:2], 2 * size[2])
            at = TracedCall("cat", {"tensors": outputs, "dim": 2}, size, call.where)
    return at, states


def _check_states(call: TracedCall) -> None:
    given = call["hx"] if isinstance(call["hx"], (list, tuple)) else [call["hx"]]
    if not all(isinstance(state, TracedCall) and state.op == "zeros" for state in given):
        call.refuse("the initial state must be zero")


def recurrent(x: TracedOperation) -> Counterpart:
    """Convert one recurrent layer in one direction."""
    tensors = x["weights"]
    layer = KINDS[x["kind"]](tensors[1].shape[1], bias=len(tensors) > 2)
    layers: list[Layer] = [layer]
    if x["back"]:
        steps = x.shape("input")[0]
        layers = [AlongAxis(0, np.eye(steps)[::-1]), layer, AlongAxis(0, np.eye(steps)[::-1])]
    counterpart = Counterpart([*x.arranged("input", plain), *layers], plain(x.call.shape))
    counterpart.weighted.append(LayerInitializer(layer, _sources(tensors)))
    return counterpart


def _sources(tensors: Any) -> dict[str, WeightOrigin]:
    return {
        name: source(tensor, np.transpose if name.endswith("weight") else np.asarray)
        for name, tensor in zip(PARTS, tensors, strict=False)
    }


def choose_result(x: TracedOperation) -> Counterpart:
    """Convert getitem on the results of chunk, split or unbind."""
    x.refuse_unless(
        x["0"].op in axes.SEVERAL, "only the results of chunk, split and unbind can be indexed"
    )
    return axes.one_of(x, x["0"], x["1"])


def select(x: TracedOperation) -> Counterpart:
    """Convert select. Selecting the last time step of an LSTM or GRU sets `sequences=False`."""
    before, axis = x.value("self"), x["dim"] % len(x.value("self").size)
    index = x["index"] % before.size[axis]
    chosen = before
    while chosen.op in ("alias", "slice") and chosen.size == before.size:
        chosen = chosen.inputs[0]
    if chosen.op == ONE and axis == 1 and index == before.size[1] - 1 and x.is_alone(chosen):
        layer = x.made(chosen).layers[-1]
        if isinstance(layer, (LSTM, GRU)):
            layer.sequences = False
            return Counterpart([], plain(x.call.shape))
    if axis == 1 and x.layout("self") == plain(before.rows):
        return Counterpart([Pick(index)], plain(x.call.shape))
    return axes.select(x)
