"""The layer interface.

A layer declares its parameters for an input shape. Its forward pass returns the output and a
closure that computes gradients.
"""

from __future__ import annotations

import inspect
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import zip_longest
from reprlib import recursive_repr
from types import MappingProxyType
from typing import Any, TypeVar, cast

import numpy as np

from mpidl.backend import Array, Ops, Workspace
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn.construction import construction_of, record_attributes, record_calls
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.printing import format_call
from mpidl.nn.runtime import Runtime as Runtime
from mpidl.nn.specs import ParameterSpec
from mpidl.nn.specs import Shape as Shape

# Takes the gradient of the output, which it may overwrite; writes parameter gradients into the flat
# buffer; returns the gradient of the input, or None if it is not needed.
Backward = Callable[[Array], "Array | None"]
T = TypeVar("T")
# The boolean arguments of built-in layers, and the attributes that hold them
FLAG_ATTRIBUTES = {
    "relu": "has_relu",
    "synchronized": "needs_collective",
    **{name: name for name in ("bias", "causal", "log", "positions", "sequences")},
}


def check_flag(layer: Layer, name: str, value: object) -> None:
    """Raise ConfigError if a boolean argument is a string, such as relu="tanh"."""
    if isinstance(value, str) and value:
        raise ConfigError(
            f"{name} must be True or False, got {value!r}",
            where=type(layer).__name__,
            remedy=f"write {name}=True or {name}=False, without quotes",
        )


def require_opt_in(cls: type, *flags: str) -> None:
    """Clear the flags that a user's class would inherit, since its own code may not meet them."""
    if not cls.__module__.startswith("mpidl."):
        for flag in flags:
            if flag not in vars(cls):
                setattr(cls, flag, False)


class Layer(ABC):
    """Base class of layers. A layer object is used at one position of one model.

    A subclass sets `kind` and implements `output_shape` and `forward`, and `declare` if it has
    parameters. All other members have defaults.

    Attributes:
        kind: Name of the layer type in parameter names and checkpoints. Every layer class defines
            it.
        name: Name of this layer, unique in the model.
        number: Index of this layer in the model; part of the key of random masks.
        workspace_name: Key of the layer's workspace in the activation memory.
        needs_input_gradient: False if no trainable parameter precedes the layer.
        has_relu: Whether the layer applies a ReLU to its output.
        needs_collective: Whether a training pass communicates with the other ranks.
        always_collective: Whether evaluation passes also communicate with the other ranks.
        defers_gradients: Whether all parameter gradients are computed through `compute_gradients`.
        takes_ids: Whether the inputs are integer indices of embeddings.
        field_shapes: Shapes of the fields if the input is a `FieldBatch`. Empty for a single array.
        field_dtypes: If this is the first layer, the dtype of each input field that the model takes
            as "int64" or "bool".
        capturable: Whether the layer can be captured in a CUDA graph: it only launches kernels and
            matmuls, with the same arguments every time. A user's subclass must set it itself.
        fusable: Whether the layer never modifies its input, and returns the unchanged output of
            its built-in base class if it has one. Otherwise it gets a copy of its input, and is not
            fused with its neighbors. A user's subclass must set it itself.
        recordable: Whether `Ops.record` can replay the layer on a CPU: it only calls backend
            operations. Not inherited by subclasses.
        has_batch_statistics: Whether the layer normalizes with statistics of the batch.
        state_differs: Whether running statistics are local to each rank.
        autocasts: Whether the layer applies mixed precision itself, according to
            `runtime.precision`. The other layers then compute in float32.
        remark: A note for users on how the layer computes.
        unused: Parameters that do not affect the outputs and are therefore not trained.
        is_frozen: Whether all parameters of the layer are frozen.
        reports_gradients: Whether the backward pass calls `runtime.ready` itself, as gradients
            become final.
        fusable_function: The element-wise function that the layer computes, if it is an activation.

    Example:
        >>> from mpidl import create_ops
        >>> from mpidl.nn import Model
        >>> class Double(Layer):
        ...     kind = "double"
        ...
        ...     def output_shape(self, shape):
        ...         return shape
        ...
        ...     def forward(self, x, *, train):
        ...         return 2 * x, lambda dy: 2 * dy
        >>> Model([Double()], (3,), create_ops()).output_shape
        (3,)
    """

    kind: str
    remark: str = ""
    # inputs
    takes_ids = False
    field_shapes: Mapping[str, Shape] = MappingProxyType({})
    field_dtypes: Mapping[str, str] = MappingProxyType({})
    # parameters and gradients
    unused: tuple[str, ...] = ()
    is_frozen = False
    defers_gradients = False
    reports_gradients = False
    _has_auxiliary_loss = False
    # several ranks
    needs_collective = False
    always_collective = False
    has_batch_statistics = False
    state_differs = False
    # fusion, replay and mixed precision
    has_relu = False
    fusable_function: Nonlinearity | None = None
    fusable = True
    capturable = False
    recordable = False
    autocasts = False
    # Residual additions, which `Residual` offers to built-in layers during one of their passes. A
    # layer that adds the array to its output or to its input gradient resets the attribute.
    _output_addend: Array | None = None
    _gradient_addend: Array | None = None

    _has_custom_code = False  # whether it or a sublayer has a user's class; set by `Model`

    def __init_subclass__(cls, *, base: bool = False, **kwargs: Any) -> None:
        """Check that the class defines `kind`, unless it is only a base class (`base=True`)."""
        super().__init_subclass__(**kwargs)
        require_opt_in(cls, "capturable", "fusable")
        if "__init__" in vars(cls) and not cls.__module__.startswith("mpidl."):
            record_calls(cls)
        cls.recordable = vars(cls).get("recordable", False)
        for name in ("fusable_function", "forward_activated"):
            # A fusion that was written for a base class would bypass a new forward pass.
            owner = next(each for each in cls.__mro__ if vars(each).keys() & {name, "forward"})
            if name not in vars(owner):
                setattr(cls, name, vars(Layer)[name])
        if not base and not isinstance(getattr(cls, "kind", None), str):
            raise ConfigError(
                f"the layer class {cls.__name__} does not define its kind (the class attribute "
                "'kind')",
                where=f"class {cls.__module__}.{cls.__qualname__}",
                remedy='set the prefix of its parameter names, for example kind = "my_layer"; '
                "or declare a base class with class Base(Layer, base=True)",
            )

    def __init__(self) -> None:
        self.name = self.kind
        self.number = 0
        self.workspace_name = self.kind
        self.needs_input_gradient = True
        self.runtime: Runtime
        self.ops: Ops
        self.parameters: FlatParameters

    @recursive_repr()
    def __repr__(self) -> str:
        try:
            return format_call(type(self), read_layer_arguments(self))
        except Exception:  # the arguments are unknown, or the constructor has not finished
            return f"{type(self).__name__}(...)"

    def _renamed_arguments(self) -> dict[str, object]:
        """Return the arguments of a built-in constructor that have no attribute of their name."""
        return {}

    @abstractmethod
    def output_shape(self, shape: Shape) -> Shape:
        """Return the shape of an output sample for input samples of `shape`.

        Raises:
            ShapeError: The layer does not accept such samples; see `shape_error`.
        """

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        """Return the parameters for input samples of `shape`, without the layer's name prefix."""
        return []

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        """Attach the layer to a model.

        Args:
            parameters: The flat buffers, which hold the declared parameters under `<layer
                name>.<parameter name>`.

        Raises:
            ConfigError: The layer is already part of a model. Two uses would share one name and one
                set of activations.
        """
        before: Runtime | None = getattr(self, "runtime", None)
        if before is not None and (
            before is runtime or (before.model is not None and before.model() is not None)
        ):
            raise ConfigError(
                f"the same {type(self).__name__} object is used twice"
                + ("" if before is runtime else ", in two models"),
                where=f"layer {self.name}",
                remedy="create one object per position: [Dense(8), ReLU(), Dense(8), ReLU()]",
            )
        if is_builtin(self):
            for argument, attribute in FLAG_ATTRIBUTES.items():
                check_flag(self, argument, getattr(self, attribute, None))
        elif before is None and not type(self).__module__.startswith("mpidl."):
            record_attributes(self)
        self.ops = ops
        self.parameters = parameters
        self.runtime = runtime
        self.workspace_name = self.name
        self.is_frozen = parameters.is_frozen(self.name)

    def _require_input_gradient(self) -> None:
        """Make a bound layer compute its input gradient."""
        self.needs_input_gradient = True

    @property
    def workspace(self) -> Workspace:
        """The layer's scratch arrays for the current pass. Their memory is reused in every step."""
        return self.runtime.activations.workspace(self.workspace_name)

    def children(self) -> list[tuple[str, Layer]]:
        """Return the direct sublayers as (name, layer) pairs."""
        return []

    def walk(self) -> Iterator[Layer]:
        """Yield this layer and all nested layers."""
        yield self
        for _, child in self.children():
            yield from child.walk()

    def flops(self, shape: Shape) -> float:
        """Return the floating-point operations of the forward pass for one sample of `shape`.

        Elementwise operations, which are bound by memory bandwidth, are not counted.
        """
        return 0.0

    def activation_elements(self, shape: Shape) -> int:
        """Return the number of elements saved per sample for the backward pass."""
        return math.prod(self.output_shape(shape))

    @abstractmethod
    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        """Compute the output of a batch.

        Args:
            x: The batch, (n, *input shape).
            train: Whether this is a training pass: random masks are drawn and running statistics
                updated.

        Returns:
            The output and the backward closure, which maps the output gradient to the input
            gradient.
        """

    def _run_guarded(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        """Call `forward`, but protect the input, which the previous layer's backward may read."""
        if not self.fusable and isinstance(x, self.ops.xp.ndarray) and x.dtype.kind not in "iub":
            is_replayed = self.capturable or self.recordable
            if not is_replayed and self._has_own_form(x):
                return self.forward(x.copy(order="K"), train=train)
            if is_replayed:  # a replay needs a fixed address
                copy = self.workspace.get("copy of the input", x.shape, x.dtype)
            else:  # the layer may keep it
                copy = self.ops.xp.empty(x.shape, x.dtype)
            self.ops.assign(copy, x)
            x = copy
        return self.forward(x, train=train)

    def _has_own_form(self, x: Array) -> bool:
        """Return whether a plain copy would lose a mask, or a layout such as Fortran's."""
        if self.ops.name not in ("numpy", "cupy"):
            return False
        if type(x) is not self.ops.xp.ndarray:
            return True
        if x.flags.c_contiguous:
            return False
        is_broadcast = any(n > 1 and not step for n, step in zip(x.shape, x.strides, strict=True))
        return not is_broadcast

    def forward_activated(
        self, x: Array, activation: Nonlinearity, *, train: bool
    ) -> tuple[Array, Backward] | None:
        """Compute this layer and the activation function that follows it in one fused operation.

        Returns:
            The output and the backward closure, as `forward` does, or None if the layer cannot fuse
            the activation.
        """
        return None

    @property
    def _overwrites_gradient(self) -> bool:
        """Return whether the backward pass may overwrite or return the gradient it receives."""
        return True

    def _take_output_addend(self, shape: Shape) -> Array | None:
        if (addend := self._output_addend) is None:
            return None
        self._output_addend = None
        return addend.reshape(shape)

    def _take_gradient_addend(self, shape: Shape) -> Array | None:
        if (addend := self._gradient_addend) is None:
            return None
        self._gradient_addend = None
        return addend.reshape(shape)

    def value(self, name: str) -> Array:
        """Return a view of the parameter `name` in the compute dtype."""
        return self.parameters.compute_value(f"{self.name}.{name}")

    def addend(self, name: str) -> Array:
        """Return a view of the bias vector `name`, in the dtype of matmul outputs."""
        return self.parameters.addend(f"{self.name}.{name}")

    def gradient(self, name: str) -> Array:
        """Return a view of the gradient of the parameter `name`, for the backward to fill."""
        return self.parameters.gradient(f"{self.name}.{name}")

    def _dx_buffer(self, shape: Shape, dtype: Any) -> Array | None:
        """Return memory for the input gradient, or None if that gradient is not needed."""
        return self.workspace.passing("dx", shape, dtype) if self.needs_input_gradient else None

    def compute_gradients(self, work: Callable[[], None]) -> None:
        """Compute parameter gradients now, or queue the work if a pipeline schedule defers it.

        Args:
            work: Function that writes the gradients. The arrays that it reads must not change until
                the pass is released.
        """
        later = self.runtime.later
        if self.is_frozen:
            return
        if later is None:
            work()
        else:
            later.append(work)

    def shape_error(self, shape: Shape, needed: str) -> ShapeError:
        """Return the error for input samples whose shape the layer does not accept.

        Args:
            shape: Shape of the samples.
            needed: A clause for the message that states what the layer requires of the shape.
        """
        return ShapeError(
            f"input samples have shape {shape}, but {needed}",
            where=f"layer {self.name}",
            remedy="change the model's layers or its input shape",
        )


class ShapePreserving(Layer, base=True):
    """Base class of layers whose output has the shape of their input."""

    def output_shape(self, shape: Shape) -> Shape:
        return shape


def mark_custom_code(layer: Layer) -> None:
    """Record whether a layer runs a user's code, whose results `run_layers` must convert."""
    if not all(type(inner).__module__.startswith("mpidl.") for inner in layer.walk()):
        layer._has_custom_code = True


def is_builtin(layer: Layer) -> bool:
    """Return whether a layer is mpidl's own, and neither a user's subclass nor model-parallel."""
    return type(layer).__module__.startswith("mpidl.nn.layers.")


def read_layer_arguments(layer: Layer) -> dict[str, object]:
    """Return the arguments of a layer's constructor, by name."""
    signature = inspect.signature(type(layer))
    if (call := construction_of(layer).call) is not None:
        return dict(signature.bind(*call[0], **call[1]).arguments)
    if type(layer).__init__.__module__.startswith("mpidl."):
        renamed = layer._renamed_arguments()
        return {
            name: renamed[name]
            if name in renamed
            else getattr(layer, FLAG_ATTRIBUTES.get(name, name))
            for name in signature.parameters
        }
    if signature.parameters and not hasattr(layer, "__dataclass_fields__"):
        raise TypeError("the arguments of its constructor are unknown")
    return {name: getattr(layer, name) for name in signature.parameters}


def offer_addend(
    layer: Layer, attribute: str, addend: Array | None, run: Callable[[], T]
) -> tuple[T, bool]:
    """Call `run`, in which `layer` may add `addend` to a result. Also return whether it did.

    Args:
        attribute: "_output_addend" or "_gradient_addend"; see `Layer`.
    """
    is_possible = layer.ops.fuses_glue and is_builtin(layer)
    if addend is None or not (is_possible and addend.flags.c_contiguous):
        return run(), False
    setattr(layer, attribute, addend)
    try:
        return run(), getattr(layer, attribute) is None
    finally:
        setattr(layer, attribute, None)


def run_layers(
    layers: Sequence[Layer], x: Array, *, train: bool, enter: Callable[[Layer], None] | None = None
) -> tuple[Array, list[Backward]]:
    """Run layers in sequence, and fuse activations into the preceding layers where possible.

    Args:
        enter: A function that is called with each layer before that layer runs.

    Returns:
        The output, and the backward function of each layer.
    """
    steps: list[Backward] = []
    fused = None
    follows_custom = False
    for layer, following in zip_longest(layers, layers[1:]):
        if enter is not None:
            enter(layer)
        is_custom = layer._has_custom_code
        if follows_custom and not is_custom:
            x = _make_contiguous(x, layer.ops)
        feeds_kernels = is_custom and bool(steps) and not follows_custom
        follows_custom = is_custom
        if fused is not None:  # the previous layer has applied this activation
            fused = None
            steps.append(lambda dy: dy)
            continue
        if following is not None and following.fusable_function is not None:
            fused = layer.forward_activated(x, following.fusable_function, train=train)
        x, step = fused or layer._run_guarded(x, train=train)
        steps.append(_with_contiguous_result(step, layer.ops) if feeds_kernels else step)
    return x, steps


def _make_contiguous(array: T, ops: Ops) -> T:
    """Convert what a custom layer passes to a built-in layer, whose kernels take no views."""
    if isinstance(array, (np.ndarray, ops.xp.ndarray)):
        return cast(T, ops._accept(array))
    return array


def _with_contiguous_result(backward: Backward, ops: Ops) -> Backward:
    return lambda dy: _make_contiguous(backward(dy), ops)


def number_layers(layers: Sequence[Layer]) -> list[str]:
    """Return names that consist of layer kind and count: dense1, relu1, dense2."""
    numbers: Counter[str] = Counter()
    names = []
    for layer in layers:
        numbers[layer.kind] += 1
        names.append(f"{layer.kind}{numbers[layer.kind]}")
    return names
