"""The layer interface, and the memory that holds the activations of a forward pass.

A layer declares its parameters for an input shape. Its forward pass returns the output and a
closure that computes gradients.
"""

from __future__ import annotations

import math
import weakref
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from types import MappingProxyType
from typing import Any

import numpy as np

from mpidl.backend import Array, Ops, Workspace
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.compat import with_former_names
from mpidl.errors import BackendError, ConfigError, ShapeError
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.specs import ParameterSpec
from mpidl.nn.specs import Shape as Shape

MaskKey = tuple[int, int, int]  # seed, step and micro-batch, see Runtime


@dataclass
class Activated:
    """The result of an activation function that only the next layer consumes.

    The next layer can fuse the backward of the activation into the matmul that computes its input
    gradient, which saves one pass over that gradient.

    Attributes:
        output: The array that the next layer receives; compared by identity.
        kind: A key of `mpidl.backend.contract.basic.ACTIVATIONS`.
        kept: The array that the forward pass saved for the fused backward, `ops.matmul_back`.
        is_passed: Whether the next layer has already applied the backward of the activation.
    """

    output: Array
    kind: str
    kept: Array
    is_passed: bool = False


class Activations:
    """The activation memory of one forward pass, with one workspace per layer.

    Attributes:
        uses: Number of forward passes that have started in this memory.
        activated: The output of the latest activation function whose backward the next layer may
            fuse.
        until: Name of the layer at which the forward pass stops, or None to run all layers.
    """

    def __init__(self, ops: Ops) -> None:
        self.ops = ops
        self.uses = 0
        self.activated: Activated | None = None
        self.until: str | None = None
        self._workspaces: dict[str, Workspace] = {}

    def workspace(self, name: str) -> Workspace:
        """Return the workspace of a layer, creating it on first use."""
        workspace = self._workspaces.get(name)
        if workspace is None:
            workspace = self._workspaces[name] = self.ops.workspace()
        return workspace

    def offer_fusion(self, output: Array, kind: str, kept: Array) -> Activated:
        """Allow the next layer to fuse an activation function's backward; see `Activated`."""
        self.activated = Activated(output, kind, kept)
        return self.activated

    def activated_before(self, x: Array) -> Activated | None:
        """Return the `Activated` record if `x` is the output of a fusable activation, or None."""
        last = self.activated
        return last if last is not None and last.output is x else None


class Pass:
    """One forward pass and the activation memory that its backward pass needs.

    A training pass holds the memory until its backward pass has finished, or until the backward
    closure is garbage-collected. An evaluation pass releases the memory immediately, so its output
    is valid only until the next forward pass of the model.
    """

    def __init__(
        self, pool: ActivationPool, activations: Activations, key: MaskKey, until: str | None
    ) -> None:
        self.activations = activations
        self.key = key
        activations.uses += 1
        activations.activated, activations.until = None, until
        self._use = activations.uses
        self._pool = pool
        self._holds_memory = True
        self._done = False

    def begin_backward(self) -> None:
        """Start the backward pass, which may use the stored activations only once.

        Raises:
            BackendError: The backward pass has already run, or another forward pass has overwritten
                the activations.
        """
        if self._done or self.activations.uses != self._use:
            what = (
                "was called twice"
                if self._done
                else "follows another forward pass, which has reused its memory"
            )
            raise BackendError(
                f"the backward pass {what}: its activations are no longer available",
                where="model",
                remedy="call forward again, with train=True if several passes are in flight",
            )
        self._done = True

    def release(self) -> None:
        """Return the activation memory of this pass to the pool, for reuse by a later pass."""
        if self._holds_memory:
            self._holds_memory = False
            self._pool.free.append(self.activations)

    def __del__(self) -> None:
        self.release()


class ActivationPool:
    """A pool of activation memory that grows to the peak number of passes in flight."""

    def __init__(self, ops: Ops) -> None:
        self.ops = ops
        self.free = [Activations(ops)]

    def begin(self, key: MaskKey, until: str | None = None) -> Pass:
        """Start a forward pass, reusing the activation memory that was released last."""
        return Pass(self, self.free.pop() if self.free else Activations(self.ops), key, until)


# Takes the gradient of the output, which it may overwrite; writes parameter gradients into the flat
# buffer; returns the gradient of the input, or None if it is not needed.
Backward = Callable[[Array], "Array | None"]


@with_former_names
@dataclass
class Runtime:
    """The per-model state that layers read and the training loop updates.

    Attributes:
        activations: Activation memory of the current pass.
        seed: Seed of the run. With `step` and `micro_batch` it forms the key of random masks.
        step: Index of the training step.
        micro_batch: Index of the micro-batch in its step, counted over all ranks, so that random
            masks do not depend on the number of ranks.
        reduce: In-place all-reduce (sum) of a float64 backend array (n,). None on a single rank.
        recomputing: True during the recomputation of activation checkpointing, in which running
            statistics must not be updated again.
        model: Weak reference to the model that owns the layers.
        later: A queue to which layers add the computation of their parameter gradients, if a
            pipeline schedule defers that work. If None, layers compute these gradients immediately.
        sample_weight: The factor by which each sample's loss is multiplied in the gradients of this
            pass. Layers with an auxiliary loss apply the same factor.
        held_key: The current key of the random masks, if it has already been copied to the device.
        ready: A callback that layers with `reports_gradients` call during the backward pass, with
            each range of the flat gradient buffer that is complete.
        precision: Matmul precision, for layers that cast their own inputs.
    """

    activations: Activations
    seed: int = 0
    step: int = 0
    micro_batch: int = 0
    reduce: Callable[[Array], None] | None = None
    recomputing: bool = False
    model: weakref.ref[Any] | None = None
    later: list[Callable[[], None]] | None = None
    sample_weight: float = 1.0
    held_key: Array | None = None
    ready: Callable[[int, int], None] | None = None
    precision: str = "float32"
    _device_key: Array | None = None
    _written: MaskKey | None = None

    @property
    def key(self) -> MaskKey:
        """The key that seeds random masks such as dropout: (seed, step, micro-batch)."""
        return self.seed, self.step, self.micro_batch

    @key.setter
    def key(self, value: MaskKey) -> None:
        self.seed, self.step, self.micro_batch = value

    def rng_key(self, ops: Ops) -> Array:
        """Return the random key as a (3,) int64 array that has a fixed device address."""
        if self.held_key is not None:
            return self.held_key
        if self._device_key is None:
            self._device_key = ops.xp.zeros(3, np.int64)
        if self.key != self._written:
            self._device_key[...] = ops.to_device(np.array(self.key, np.int64))
            self._written = self.key
        return self._device_key


@with_former_names
class Layer(ABC):
    """Base class of layers. A layer object is used at one position of one model.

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
            matmuls, with the same arguments every time.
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
    has_relu = False
    needs_collective = False
    always_collective = False
    defers_gradients = False
    takes_ids = False
    field_shapes: Mapping[str, Shape] = MappingProxyType({})
    field_dtypes: Mapping[str, str] = MappingProxyType({})
    capturable = False
    recordable = False
    has_batch_statistics = False
    state_differs = False
    autocasts = False
    reports_gradients = False
    remark: str = ""
    unused: tuple[str, ...] = ()
    is_frozen = False
    fusable_function: Nonlinearity | None = None

    def __init_subclass__(cls, *, base: bool = False, **kwargs: Any) -> None:
        """Check that the class defines `kind`, unless it is only a base class (`base=True`)."""
        super().__init_subclass__(**kwargs)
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
        self.ops = ops
        self.parameters = parameters
        self.runtime = runtime
        self.workspace_name = self.name
        self.is_frozen = parameters.is_frozen(self.name)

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

    def forward_activated(
        self, x: Array, activation: Nonlinearity, *, train: bool
    ) -> tuple[Array, Backward] | None:
        """Compute this layer and the activation function that follows it in one fused operation.

        Returns:
            The output and the backward closure, as `forward` does, or None if the layer cannot fuse
            the activation.
        """
        return None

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
    for layer, following in zip_longest(layers, layers[1:]):
        if enter is not None:
            enter(layer)
        if fused is not None:  # the previous layer has applied this activation
            fused = None
            steps.append(lambda dy: dy)
            continue
        if following is not None and following.fusable_function is not None:
            fused = layer.forward_activated(x, following.fusable_function, train=train)
        x, step = fused or layer.forward(x, train=train)
        steps.append(step)
    return x, steps


def number_layers(layers: Sequence[Layer]) -> list[str]:
    """Return names that consist of layer kind and count: dense1, relu1, dense2."""
    numbers: Counter[str] = Counter()
    names = []
    for layer in layers:
        numbers[layer.kind] += 1
        names.append(f"{layer.kind}{numbers[layer.kind]}")
    return names
