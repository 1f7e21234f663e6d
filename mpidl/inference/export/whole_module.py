"""Joins a run's PyTorch module, its preprocessing and its postprocessing into one module.

The converters of the ONNX export describe these steps, and `TorchGraph` records them with
`torch.fx`. The result therefore has no code of mpidl.
"""

from __future__ import annotations

import keyword
import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, DTypeLike, NDArray
from torch.fx import Graph, GraphModule, Proxy
from torch.fx.proxy import GraphAppendingTracer

from mpidl.adapter.tensors import Arguments
from mpidl.inference.export.graph import OperatorGraph, Value
from mpidl.inference.export.tasks import convert_inputs, convert_predictions
from mpidl.inference.export.transforms import convert_skip
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.nn import Model
from mpidl.nn.layer import Shape
from mpidl.nn.specs import has_channels_second
from mpidl.task import Task
from mpidl.task.columns import describe_columns
from mpidl.task.custom_loss import CustomLossTask

NETWORK = "network"
_CAST_TO_NETWORK = """\
{x} = {source}
if not torch.jit.is_scripting():
    for {x}_like in self.network.parameters():
        if {x}_like.is_floating_point():
            {x} = {x}.type_as({x}_like)
            break
"""
_OPERATORS: dict[str, Callable[..., Proxy]] = {
    "Add": torch.add,
    "ArgMax": lambda x, axis, keepdims: x.argmax(axis, bool(keepdims)),
    "Asinh": torch.asinh,
    "Atan": torch.atan,
    "Concat": lambda *parts, axis: torch.cat(parts, axis),
    "Div": torch.div,
    "Equal": torch.eq,
    "Flatten": lambda x, axis: x.unsqueeze(-1).flatten(axis),
    "Gather": lambda x, indices, axis: x.index_select(axis, indices),
    "Greater": torch.gt,
    "IsNaN": torch.isnan,
    "Log": torch.log,
    "MatMul": lambda x, weights: (x.type_as(weights) @ weights).type_as(x),
    "Max": torch.maximum,
    "Min": torch.minimum,
    "Mul": torch.mul,
    "Sigmoid": torch.sigmoid,
    "Sin": torch.sin,
    "Sinh": torch.sinh,
    "Softmax": lambda x, axis: x.softmax(axis),
    "Sub": torch.sub,
    "Sum": lambda *terms: reduce(torch.add, terms),
    "Transpose": lambda x, perm: x.permute([int(axis) for axis in perm]),
    "Where": torch.where,
}


class TorchGraph(OperatorGraph):
    """Records operators around a module."""

    def __init__(self, network: torch.nn.Module) -> None:
        self._graph = Graph()
        self._tracer = GraphAppendingTracer(self._graph)
        self._root = torch.nn.ModuleDict({NETWORK: network})
        self._tensors: dict[str, Proxy] = {}
        self._constants: dict[str, NDArray[Any]] = {}
        self._arguments = {"self", "torch"}
        self._statements: dict[str, str] = {}  # the code for some nodes, by their names
        first = next(network.parameters(), None)
        self._follows_dtype = first is not None and first.is_floating_point()
        weights = [weight for weight in network.parameters() if weight.is_floating_point()]
        self._device = weights[0].device if weights else torch.device("cpu")
        self._dtype = weights[0].dtype if weights else torch.float32
        if self._dtype == torch.float64:
            self.normalized_dtype = np.float64

    def _record(self, tensor: Proxy) -> str:
        name = f"tensor_{len(self._tensors)}"
        self._tensors[name] = tensor
        return name

    def input(self, name: str, shape: Shape, dtype: DTypeLike) -> Value:
        argument = re.sub(r"\W|^(?=\d)", "_", name, flags=re.ASCII)
        while keyword.iskeyword(argument) or argument in self._arguments:
            argument += "_"
        self._arguments.add(argument)
        first_operator = next((n for n in self._graph.nodes if n.op != "placeholder"), None)
        x = self._tracer.create_proxy("placeholder", argument, (), {})
        if first_operator is not None:  # `torch.fx` expects all arguments at the start
            first_operator.prepend(x.node)
        if np.dtype(dtype).kind == "f":
            # Raise an error for another shape, which a later reshape might silently accept.
            x = x.expand(-1, *shape).reshape_as(x)
        self._latest_input = x
        return Value(self._record(x), shape)

    def typed_constant(self, values: ArrayLike, dtype: DTypeLike) -> str:
        name = f"constant_{len(self._constants)}"
        self._constants[name] = np.array(values, dtype)
        return name

    def cast_like_data(self, name: str, constant: str) -> str:
        # The constant is a buffer, so the result follows a later `double()` of the module.
        return self._record(self._tensors[name].type_as(self._look_up(constant)))

    def constant_like_input(self, values: np.ndarray, dtype: DTypeLike) -> str:
        exact = self.typed_constant(values, dtype)
        if np.dtype(dtype) == np.float32:
            return exact
        # The dtype of the input is known only when the module is called.
        # A second constant would renumber the keys of a stored `state_dict`.
        exact = self._record(self._look_up(exact))
        single = self.cast(self.cast(exact, np.float32), dtype)
        converted = self._record(self._tensors[exact].type_as(self._latest_input))
        return self.node("Where", [self.node("Equal", [converted, single]), single, exact])

    def _look_up(self, name: str) -> Proxy:
        if name in self._tensors:
            return self._tensors[name]
        values = torch.tensor(self._constants[name], device=self._device)
        self._root.register_buffer(name, values)
        return self._tracer.create_proxy("get_attr", name, (), {})

    def node(self, operator: str, inputs: Sequence[str], **attributes: Any) -> str:
        operands = [self._look_up(name) for name in inputs]
        return self._record(_OPERATORS[operator](*operands, **attributes))

    def reshape(self, name: str, *shape: int) -> str:
        return self._record(self._tensors[name].reshape(shape))

    def cast(self, name: str, dtype: DTypeLike) -> str:
        kind = getattr(torch, np.dtype(dtype).name)
        return self._record(self._tensors[name].to(kind))

    def call_network(self, model: Model, x: Value) -> Value:
        """Call the module as mpidl does. Its inputs and the result have their channels last."""
        arguments: Arguments = find_module_source(model).arguments

        def call(*inputs: Proxy | dict[str, Proxy], **named: Proxy) -> Proxy:
            return self._tracer.create_proxy("call_module", NETWORK, inputs, named)

        if x.fields:
            pairs = zip(arguments.fields.items(), x.fields, strict=True)
            inputs = {
                field: self._to_argument(Value(name, shape), arguments.dtypes.get(field, "float"))
                for (field, shape), name in pairs
            }
        elif model.takes_ids:
            inputs = self._tensors[x.name]
        else:
            inputs = self._to_argument(x, "float")
        y = Arguments.call(arguments, call, inputs).to(
            torch.promote_types(self._dtype, torch.float32)
        )
        if has_channels_second(len(model.output_shape)):
            y = y.movedim(1, -1)
        elif math.prod(model.output_shape) == 1:  # the module may omit that axis
            y = y.reshape(-1, *model.output_shape)
        return Value(self._record(y), model.output_shape)

    def _to_argument(self, x: Value, dtype: str) -> Proxy:
        tensor = self._tensors[x.name].to(
            self._dtype if dtype == "float" else getattr(torch, dtype)
        )
        if dtype == "float" and self._follows_dtype:
            tensor = self._cast_to_network(tensor)
        if has_channels_second(len(x.shape)):
            return tensor.movedim(-1, 1).contiguous()
        return tensor

    def _cast_to_network(self, x: Proxy) -> Proxy:
        """Cast to the dtype that the network has during a call, as after `double()` or `half()`.

        No parameter is named, because a user may quantize or replace the network. `torch.export`
        interprets these nodes. TorchScript cannot compile them, so `forward` has other code.
        """
        create = self._tracer.create_proxy
        network = create("get_attr", NETWORK, (), {})
        parameters = create("call_method", "parameters", (network,), {})
        first = create("call_function", next, (parameters, x), {})
        cast = x.type_as(first)
        self._statements |= {proxy.node.name: "" for proxy in (network, parameters, first)}
        name = cast.node.name
        self._statements[name] = _CAST_TO_NETWORK.format(x=name, source=x.node.name)
        return cast

    def finish(self, output: Value) -> torch.nn.Module:
        """Return the module that computes `output`, in evaluation mode."""
        self._graph.output(self._tensors[output.name].node)
        module = GraphModule(self._root, self._graph, "WholeModel")
        module.graph.eliminate_dead_code()
        module.graph.on_generate_code(lambda _: partial(_replace_statements, self._statements))
        module.recompile()
        return module.eval()


def _replace_statements(statements: Mapping[str, str], body: list[str]) -> list[str]:
    """Return the code of `forward`, with other statements for the assignments of some variables."""
    lines = []
    for line in "".join(body).splitlines():
        lines += statements.get(line.partition(" = ")[0], line).splitlines()
    return [f"{line}\n" for line in lines]


def build_whole_module(model: Model, task: Task) -> torch.nn.Module:
    """Return a module from raw inputs to values or probabilities. It shares `model`'s module.

    Raises:
        ConfigError: The task has no converters, or works in tiles.
    """
    graph = TorchGraph(refresh_module(model))
    dtypes = {}
    for field in task.spec.features:
        # The module takes any dtype, so this only selects the precision of the preprocessing.
        real = "float64" if field.is_far_from_zero else "float32"
        dtypes[field.name] = "int64" if model.takes_ids or field.is_integer else real
    x = convert_inputs(graph, task, dtypes, ids=model.takes_ids)
    if skip := task.spec.fitted.skip:
        outputs = convert_skip(graph, x, skip, partial(graph.call_network, model))
    else:
        outputs = graph.call_network(model, x)
    predictions = convert_predictions(graph, task, outputs)
    prediction = predictions.get("value") or predictions.get("probability")
    if isinstance(task, CustomLossTask) and len(predictions) == 1:
        (prediction,) = predictions.values()
    module = graph.finish(prediction[0] if prediction else graph.as_dtype(outputs, np.float32))
    for side, columns in describe_columns(task.spec).items():
        vars(module)[side] = [column["name"] for column in columns]
    return module
