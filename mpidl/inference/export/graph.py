"""An ONNX graph that is built operation by operation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.extras import load_extra
from mpidl.nn import Layer

Shape = tuple[int, ...]
BATCH = "batch"  # name of the first axis, of any size
ACTIVITY = "exporting to ONNX"
OPSET = 20  # the first with Gelu; onnxruntime has it since 1.17


class Value(NamedTuple):
    """A tensor of the graph.

    Attributes:
        name: In the graph.
        shape: Shape of one sample, without the first axis, the batch.
        fields: In place of a tensor, the names of the fields that a module takes each by itself.
    """

    name: str
    shape: Shape
    fields: tuple[str, ...] = ()


class OnnxGraph:
    """Nodes and constants of an ONNX graph.

    Attributes:
        scope: Name of what is being converted: nodes and their outputs are called
            `<scope>/<operator>_<number>`.
        bytes: Size of all constants.
    """

    def __init__(self) -> None:
        self._onnx = load_extra("onnx", ACTIVITY)
        self.scope = ""
        self.bytes = 0
        self._nodes: list[Any] = []
        self._constants: list[Any] = []
        self._inputs: list[Any] = []
        self._outputs: list[Any] = []
        self._shared: dict[tuple[int, ...], str] = {}
        self._tables: dict[str, str] = {}

    def _name(self, kind: str) -> str:
        return f"{self.scope}/{kind}_{len(self._nodes) + len(self._constants)}"

    def constant(self, array: NDArray[Any]) -> str:
        """Name of a constant; floating-point numbers become float32."""
        held = np.array(array, np.float32 if array.dtype.kind == "f" else array.dtype, order="C")
        name = self._name("constant")
        self.bytes += held.nbytes
        self._constants.append(self._onnx.numpy_helper.from_array(held, name))
        return name

    def table(self, layer: Layer, name: str) -> str:
        """Name of the constant of an embedding's weight, which several layers may use.

        Args:
            name: Name of the parameter in the model.
        """
        if name not in self._tables:
            value = layer.parameters.value(name)
            self._tables[name] = self.constant(np.asarray(layer.ops.to_host(value)))
        return self._tables[name]

    def integers(self, *values: int) -> str:
        """Name of a constant (len(values),) int64: axes or a shape. The same ones are shared."""
        if values not in self._shared:
            self._shared[values] = self.constant(np.array(values, np.int64))
        return self._shared[values]

    def node(self, operator: str, inputs: Sequence[str], **attributes: Any) -> str:
        """Add a node with one output; returns the name of that."""
        return self.nodes(operator, inputs, 1, **attributes)[0]

    def nodes(
        self, operator: str, inputs: Sequence[str], count: int, **attributes: Any
    ) -> list[str]:
        """Add a node with `count` outputs, of which "" is not made; returns their names."""
        base = self._name(operator)
        outputs = [base if index == 0 else f"{base}.{index}" for index in range(count)]
        made = self._onnx.helper.make_node(operator, list(inputs), outputs, base, **attributes)
        self._nodes.append(made)
        return outputs

    def apply(self, operator: str, x: Value, *others: str, **attributes: Any) -> Value:
        """An operation that keeps the shape of its first operand."""
        return Value(self.node(operator, [x.name, *others], **attributes), x.shape)

    def transpose(self, name: str, *order: int) -> str:
        """A tensor with its axes in another order."""
        return self.node("Transpose", [name], perm=order)

    def reshape(self, name: str, *shape: int) -> str:
        """A tensor in another shape; -1: what is left."""
        return self.node("Reshape", [name, self.integers(*shape)])

    def as_samples(self, x: Value, shape: Shape) -> Value:
        """Samples in another shape."""
        return x if x.shape == shape else Value(self.reshape(x.name, -1, *shape), shape)

    def cast(self, name: str, dtype: Any) -> str:
        """A tensor of another dtype."""
        return self.node("Cast", [name], to=self._code(dtype))

    def _code(self, dtype: Any) -> int:
        return int(self._onnx.helper.np_dtype_to_tensor_dtype(np.dtype(dtype)))

    def input(self, name: str, shape: Shape, dtype: Any) -> Value:
        """An input of the graph, (batch, *shape)."""
        make = self._onnx.helper.make_tensor_value_info
        self._inputs.append(make(name, self._code(dtype), [BATCH, *shape]))
        return Value(name, shape)

    def output(self, name: str, value: Value, dtype: Any) -> None:
        """An output of the graph, (batch, *shape)."""
        self._nodes.append(self._onnx.helper.make_node("Identity", [value.name], [name], name))
        make = self._onnx.helper.make_tensor_value_info
        self._outputs.append(make(name, self._code(dtype), [BATCH, *value.shape]))

    def include(self, program: bytes, inputs: Sequence[str]) -> str:
        """Add another program from "x0", "x1", ... to "y", and return the name of its result.

        Args:
            program: An ONNX file.
            inputs: The names of its inputs in this graph.
        """
        onnx, before = self._onnx, self._name("program")
        inner = onnx.compose.add_prefix(onnx.load_from_string(program), f"{before}/").graph
        for index, name in enumerate(inputs):
            output = f"{before}/x{index}"
            self._nodes.append(onnx.helper.make_node("Identity", [name], [output], output))
        self._nodes.extend(inner.node)
        self._constants.extend(inner.initializer)
        self.bytes += sum(one.ByteSize() for one in inner.initializer)
        return f"{before}/y"

    def finish(self, name: str) -> Any:
        """The `onnx.GraphProto`."""
        return self._onnx.helper.make_graph(
            self._nodes, name, self._inputs, self._outputs, self._constants
        )


def weights(layer: Layer, name: str) -> NDArray[Any]:
    """A parameter of a layer on the host."""
    value = layer.parameters.value(f"{layer.name}.{name}")
    return np.asarray(layer.ops.to_host(value))


# The public name
parameter_array = weights
