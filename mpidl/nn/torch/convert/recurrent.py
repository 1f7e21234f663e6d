"""LSTMs and GRUs: of several layers, in both directions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np

from mpidl.nn.layer import Layer
from mpidl.nn.layers.recurrent import GRU, LSTM
from mpidl.nn.layers.reshape import AlongAxis, Pick
from mpidl.nn.torch.convert import axes as parts
from mpidl.nn.torch.convert.context import Counterpart, TracedOperation, plain
from mpidl.nn.torch.convert.trace import TracedCall
from mpidl.nn.torch.convert.weights import Weighted, WeightOrigin, source

KINDS = {"lstm": LSTM, "gru": GRU}
PARTS = "x.weight", "h.weight", "x.bias", "h.bias"  # in the module's order
ONE = "recurrent"  # the operation of one layer in one direction


def part_recurrent(calls: Iterable[TracedCall]) -> None:
    """Turn what LSTMs and GRUs give into the results of single layers."""
    order = list(calls)
    found = {}
    for call in order:
        if call.op in KINDS:
            with call.understood():
                found[call] = _layers(call)
    for call in order:
        if call.op == "getitem" and call["0"] in found:
            outputs, states = found[call["0"]]
            if call["1"] == 0:
                call.op, call.arguments = "alias", {"self": outputs}
            elif call["1"] == 1:
                call.op, call.arguments = "states", {"several": states}
            else:
                call.refuse("the cells of an LSTM")
    for call in order:
        before = call.arguments.get("self")
        if isinstance(before, TracedCall) and before.op == "states":
            _choose_state(call, before["several"])


def _choose_state(call: TracedCall, states: list[TracedCall]) -> None:
    """One of the last states, which PyTorch has along the first axis."""
    if call.op == "select" and call["dim"] == 0:
        state = states[call["index"]]
    elif len(states) == 1 and call.size == states[0].size:
        state = states[0]
    else:
        call.refuse("several states of a recurrent layer together")
    call.op, call.arguments = "alias", {"self": state}


def _layers(call: TracedCall) -> tuple[TracedCall, list[TracedCall]]:
    """The outputs of all steps, and the last states of all layers and directions."""
    if call.op == "lstm" and len(call["params"]) % (2 + 2 * call["has_biases"]):
        call.refuse("proj_size has no counterpart")
    _check_states(call)
    if not call["batch_first"]:
        call.refuse("batch_first=False: steps come before samples")
    at = call["input"]
    held, count = call["params"], 4 if call["has_biases"] else 2
    groups = [held[at : at + count] for at in range(0, len(held), count)]
    ways = 1 + call["bidirectional"]
    states = []
    for index in range(call["num_layers"]):
        if index and call["dropout"] and call["train"]:
            how = {"input": at, "p": call["dropout"], "train": True}
            at = TracedCall("dropout", how, at.size, call.where)
        outputs = []
        for back in range(ways):
            tensors = groups[index * ways + back]
            if not all(hasattr(one, "name") for one in tensors):
                call.refuse("computed weights")
            size = (*at.size[:2], tensors[1].shape[1])
            how = {"input": at, "weights": tensors, "back": bool(back), "kind": call.op}
            outputs.append(TracedCall(ONE, how, size, call.where))
            last = {"self": outputs[-1], "dim": 1, "index": 0 if back else size[1] - 1}
            states.append(TracedCall("select", last, (size[0], size[2]), call.where))
        if ways == 1:
            at = outputs[0]
        else:
            size = (*size[:2], 2 * size[2])
            at = TracedCall("cat", {"tensors": outputs, "dim": 2}, size, call.where)
    return at, states


def _check_states(call: TracedCall) -> None:
    given = call["hx"] if isinstance(call["hx"], (list, tuple)) else [call["hx"]]
    if not all(isinstance(one, TracedCall) and one.op == "zeros" for one in given):
        call.refuse("it begins with a state that is not zero")


def recurrent(x: TracedOperation) -> Counterpart:
    """One layer in one direction."""
    tensors = x["weights"]
    layer = KINDS[x["kind"]](tensors[1].shape[1], bias=len(tensors) > 2)
    layers: list[Layer] = [layer]
    if x["back"]:
        steps = x.shape("input")[0]
        layers = [AlongAxis(0, np.eye(steps)[::-1]), layer, AlongAxis(0, np.eye(steps)[::-1])]
    made = Counterpart([*x.arranged("input", plain), *layers], plain(x.call.shape))
    made.weighted.append(Weighted(layer, _sources(tensors)))
    return made


def _sources(tensors: Any) -> dict[str, WeightOrigin]:
    return {
        name: source(tensor, np.transpose if name.endswith("weight") else np.asarray)
        for name, tensor in zip(PARTS, tensors, strict=False)
    }


def choose_result(x: TracedOperation) -> Counterpart:
    """One of the results of an operation that has several."""
    x.refuse_unless(x["0"].op in parts.SEVERAL, "one of several results")
    return parts.one_of(x, x["0"], x["1"])


def select(x: TracedOperation) -> Counterpart:
    """select: the last step of a recurrent layer, or an element of another sample."""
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
    return parts.select(x)
