"""A builder for ONNX graphs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

from mpidl.base.extras import load_extra
from mpidl.nn import Layer
from mpidl.nn.module_interface import HostBatch

Shape = tuple[int, ...]
BATCH = "batch"  # name of the dynamic first axis
ACTIVITY = "exporting to ONNX"
MAX_SQUARED = 1e100  # a bound for float64 values whose square must be finite
OPSET = 20  # the first with Gelu; onnxruntime has it since 1.17


class Value(NamedTuple):
    """A tensor of the graph.

    Attributes:
        name: The tensor's name in the graph.
        shape: Shape of one sample, without the batch axis.
        fields: For a module with several inputs, the names of its input tensors; `name` is then
            unused.
    """

    name: str
    shape: Shape
    fields: tuple[str, ...] = ()


class OperatorGraph(ABC):
    """The operations that preprocessing and postprocessing need, on tensors that have names."""

    scope = ""
    data_dtype: type[np.floating] = np.float32  # of predicted values
    normalized_dtype: type[np.floating] = np.float32  # around the network and its skip path

    @abstractmethod
    def input(self, name: str, shape: Shape, dtype: DTypeLike) -> Value:
        """Declare a graph input of shape (batch, *shape)."""

    def constant(self, array: NDArray[Any]) -> str:
        """Add a constant and return its name. Floats are stored as float32."""
        return self.typed_constant(array, np.float32 if array.dtype.kind == "f" else array.dtype)

    @abstractmethod
    def node(self, operator: str, inputs: Sequence[str], **attributes: Any) -> str:
        """Add an ONNX operator with one output and return the output's name."""

    @abstractmethod
    def reshape(self, name: str, *shape: int) -> str:
        """Reshape a tensor and return the result's name. A size of -1 is inferred."""

    @abstractmethod
    def cast(self, name: str, dtype: DTypeLike) -> str:
        """Cast a tensor to `dtype` and return the result's name."""

    @abstractmethod
    def typed_constant(self, values: ArrayLike, dtype: DTypeLike) -> str:
        """Add a constant of exactly this dtype and return its name."""

    def data_constant(self, array: NDArray[Any]) -> str:
        """Add a constant of `data_dtype` and return its name."""
        return self.typed_constant(array, self.data_dtype)

    def cast_like_data(self, name: str, constant: str) -> str:
        """Cast a tensor to the dtype of a `data_constant`, and return the result's name."""
        return self.cast(name, self.data_dtype)

    def constant_like_input(self, values: np.ndarray, dtype: DTypeLike) -> str:
        """Add a constant of `dtype`, which is rounded to float32 if the latest input has that."""
        return self.typed_constant(values, dtype)

    def combine(
        self, operator: str, name: str, values: ArrayLike, dtype: DTypeLike = np.float64
    ) -> str:
        """Add an operator on a tensor of `dtype` and a constant, and return the output's name."""
        return self.node(operator, [name, self.typed_constant(values, dtype)])

    def as_dtype(self, x: Value, dtype: DTypeLike) -> Value:
        """Cast a value to `dtype`."""
        return Value(self.cast(x.name, dtype), x.shape)

    def asinh(self, name: str) -> str:
        """Add the inverse hyperbolic sine of a float64 tensor."""
        return self.node("Asinh", [name])

    def sinh(self, name: str) -> str:
        """Add the hyperbolic sine of a float64 tensor."""
        return self.node("Sinh", [name])

    def saturate(self, name: str) -> str:
        """Add x / sqrt(1 + x**2) for a float64 tensor, without overflow."""
        return self.node("Sin", [self.node("Atan", [name])])

    def apply(self, operator: str, x: Value, *others: str, **attributes: Any) -> Value:
        """Add an operator whose output has the shape of `x`."""
        return Value(self.node(operator, [x.name, *others], **attributes), x.shape)

    def transpose(self, name: str, *order: int) -> str:
        """Permute the axes of a tensor and return the result's name."""
        return self.node("Transpose", [name], perm=order)

    def as_samples(self, x: Value, shape: Shape) -> Value:
        """Reshape each sample to `shape`, keeping the batch axis."""
        return x if x.shape == shape else Value(self.reshape(x.name, -1, *shape), shape)


class OnnxGraph(OperatorGraph):
    """Nodes and constants of an ONNX graph.

    Attributes:
        scope: Name of the layer being converted. Nodes are named `<scope>/<operator>_<number>`.
        bytes: Total size of the constants.
        examples: Real inputs on which a PyTorch module is traced, if it fails on made-up ones.
    """

    examples: HostBatch | None = None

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

    # ONNX Runtime has Asinh, Sinh and Atan only for float32.
    def asinh(self, name: str) -> str:
        size = self.node("Abs", [name])
        root = self._hypot_one(self.combine("Min", size, MAX_SQUARED))
        total = self.node("Add", [size, self.node("Max", [root, size])])
        return self.node("Mul", [self.node("Sign", [name]), self.node("Log", [total])])

    def sinh(self, name: str) -> str:
        powers = [self.node("Exp", [x]) for x in (name, self.node("Neg", [name]))]
        return self.combine("Mul", self.node("Sub", powers), 0.5)

    def saturate(self, name: str) -> str:
        bounded = self.combine("Max", self.combine("Min", name, MAX_SQUARED), -MAX_SQUARED)
        return self.node("Div", [bounded, self._hypot_one(bounded)])

    def _hypot_one(self, name: str) -> str:
        """Add sqrt(1 + x**2)."""
        return self.node("Sqrt", [self.combine("Add", self.node("Mul", [name, name]), 1)])

    def typed_constant(self, values: ArrayLike, dtype: DTypeLike) -> str:
        stored = np.array(values, dtype, order="C")
        name = self._name("constant")
        self.bytes += stored.nbytes
        self._constants.append(self._onnx.numpy_helper.from_array(stored, name))
        return name

    def table(self, layer: Layer, name: str) -> str:
        """Add an embedding weight as a constant, once for all tied layers; return its name.

        Args:
            name: Name of the parameter in the model.
        """
        if name not in self._tables:
            value = layer.parameters.value(name)
            self._tables[name] = self.constant(np.asarray(layer.ops.to_host(value)))
        return self._tables[name]

    def integers(self, *values: int) -> str:
        """Return the name of a cached 1D int64 constant, such as axes or a shape."""
        if values not in self._shared:
            self._shared[values] = self.constant(np.array(values, np.int64))
        return self._shared[values]

    def node(self, operator: str, inputs: Sequence[str], **attributes: Any) -> str:
        """Add a node with one output and return the output's name."""
        return self.nodes(operator, inputs, 1, **attributes)[0]

    def nodes(
        self, operator: str, inputs: Sequence[str], count: int, **attributes: Any
    ) -> list[str]:
        """Add a node with `count` outputs and return their names."""
        base = self._name(operator)
        outputs = [base if index == 0 else f"{base}.{index}" for index in range(count)]
        node = self._onnx.helper.make_node(operator, list(inputs), outputs, base, **attributes)
        self._nodes.append(node)
        return outputs

    def reshape(self, name: str, *shape: int) -> str:
        """Reshape a tensor and return the result's name. A size of -1 is inferred."""
        return self.node("Reshape", [name, self.integers(*shape)])

    def cast(self, name: str, dtype: Any) -> str:
        """Cast a tensor to `dtype` and return the result's name."""
        return self.node("Cast", [name], to=self._code(dtype))

    def _code(self, dtype: Any) -> int:
        return int(self._onnx.helper.np_dtype_to_tensor_dtype(np.dtype(dtype)))

    def input(self, name: str, shape: Shape, dtype: Any) -> Value:
        """Declare a graph input of shape (batch, *shape)."""
        make = self._onnx.helper.make_tensor_value_info
        self._inputs.append(make(name, self._code(dtype), [BATCH, *shape]))
        return Value(name, shape)

    def output(self, name: str, value: Value, dtype: Any) -> None:
        """Declare `value` as a graph output of shape (batch, *value.shape)."""
        self._nodes.append(self._onnx.helper.make_node("Identity", [value.name], [name], name))
        make = self._onnx.helper.make_tensor_value_info
        self._outputs.append(make(name, self._code(dtype), [BATCH, *map(int, value.shape)]))

    def include(self, program: bytes, inputs: Sequence[str]) -> str:
        """Inline another ONNX model into this graph, and return the name of its output.

        Args:
            program: The serialized ONNX model, with inputs "x0", "x1", ... and output "y".
            inputs: The tensors of this graph to connect to its inputs.
        """
        onnx, before = self._onnx, self._name("program")
        inner = onnx.compose.add_prefix(onnx.load_from_string(program), f"{before}/").graph
        for index, name in enumerate(inputs):
            output = f"{before}/x{index}"
            self._nodes.append(onnx.helper.make_node("Identity", [name], [output], output))
        self._nodes.extend(inner.node)
        self._constants.extend(inner.initializer)
        self.bytes += sum(tensor.ByteSize() for tensor in inner.initializer)
        return f"{before}/y"

    def finish(self, name: str) -> Any:
        """Return the finished `onnx.GraphProto`."""
        return self._onnx.helper.make_graph(
            self._nodes, name, self._inputs, self._outputs, self._constants
        )


def weights(layer: Layer, name: str) -> NDArray[Any]:
    """Return a layer's parameter as a NumPy array."""
    value = layer.parameters.value(f"{layer.name}.{name}")
    return np.asarray(layer.ops.to_host(value))


# The public name
parameter_array = weights
