"""The layer interface.

A layer declares its parameters for an input shape; its forward pass returns the output and a
closure that computes gradients.
"""

from __future__ import annotations

import math
import weakref
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import numpy as np

from mpidl.backend import Array, Ops, Workspace
from mpidl.errors import BackendError, ConfigError, ShapeError
from mpidl.former import with_former_names
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.specs import ParameterSpec

MaskKey = tuple[int, int, int]  # seed, step and micro-batch, see Runtime


@dataclass
class Activated:
    """What an activation function gave, for the layer behind it alone.

    Where a product makes the gradient of that layer's input, it can take it through the activation
    too, and saves a pass over it.

    Attributes:
        output: The very array that the next layer gets.
        kind: A key of `mpidl.backend.contract.basic.ACTIVATIONS`.
        kept: What `ops.matmul_back` takes of the forward pass.
        is_passed: Whether the gradient that comes back has been through the activation.
    """

    output: Array
    kind: str
    kept: Array
    is_passed: bool = False


class Activations:
    """Activations of one pass: one workspace per layer.

    Attributes:
        uses: Number of forward passes that have started in this memory.
        activated: Result of the last layer that had something for the next one.
        until: Name of the layer whose output is wanted; None: the last of the model.
    """

    def __init__(self, ops: Ops) -> None:
        self.ops = ops
        self.uses = 0
        self.activated: Activated | None = None
        self.until: str | None = None
        self._workspaces: dict[str, Workspace] = {}

    def workspace(self, name: str) -> Workspace:
        """Workspace of a layer."""
        held = self._workspaces.get(name)
        if held is None:
            held = self._workspaces[name] = self.ops.workspace()
        return held

    def lend(self, output: Array, kind: str, kept: Array) -> Activated:
        """Offer the next layer to take its gradient through an activation; see `Activated`."""
        self.activated = Activated(output, kind, kept)
        return self.activated

    def activated_before(self, x: Array) -> Activated | None:
        """What gave x, the input of a layer, if that is known."""
        last = self.activated
        return last if last is not None and last.output is x else None


class Pass:
    """One forward pass and the memory that its backward pass needs.

    A training pass holds its memory until its backward pass has finished, or until the backward
    closure is garbage-collected. Any other pass releases it at once: its output stays valid until
    the next forward pass of the model.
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
        self._held = True
        self._done = False

    def begin_backward(self) -> None:
        """Mark the activations as consumed.

        Raises:
            BackendError: They are: the backward pass has run, or another pass overwrote them.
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
                remedy="call forward again, with train=True where several passes are in flight",
            )
        self._done = True

    def release(self) -> None:
        """Return the memory to the pool."""
        if self._held:
            self._held = False
            self._pool.free.append(self.activations)

    def __del__(self) -> None:
        self.release()


class ActivationPool:
    """Memory for the passes of a model: as many sets as passes were ever in flight at once."""

    def __init__(self, ops: Ops) -> None:
        self.ops = ops
        self.free = [Activations(ops)]

    def begin(self, key: MaskKey, until: str | None = None) -> Pass:
        """Start a pass, in the memory that was released last; `until`: see `Activations`."""
        return Pass(self, self.free.pop() if self.free else Activations(self.ops), key, until)


Shape = tuple[int, ...]
# Takes the gradient of the output, which it may overwrite; writes parameter gradients into the flat
# buffer; returns the gradient of the input, or None where it is not needed.
Backward = Callable[[Array], "Array | None"]


@with_former_names
@dataclass
class Runtime:
    """State of a run that layers depend on; one per model, updated by the training loop.

    Attributes:
        seed: Seed of the run; like the next two part of the key of random masks.
        step: Number of the training step.
        micro_batch: Number of the micro-batch in its step, counted over all ranks, so that random
            masks do not depend on the number of ranks.
        reduce: Sums a float64 array (n,) of the backend over the ranks in place; None on a single
            rank.
        recomputing: True while a forward pass is repeated for its gradients: running statistics
            must not be updated again.
        model: The model that owns the layers.
        later: Takes the work that gives parameter gradients in a backward pass, where a schedule
            does that work later; None: it is done at once.
        sample_weight: Factor of a sample's loss in the gradients of the pass, for layers with a
            loss of their own.
        held_key: The key of the passes of now, where it lies in device memory already.
        ready: Told in a backward pass which gradients are final, by layers that do so themselves.
        precision: Precision of matrix products, for layers that convert their inputs themselves.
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
        """The key of random masks: seed, step and micro-batch."""
        return self.seed, self.step, self.micro_batch

    @key.setter
    def key(self, value: MaskKey) -> None:
        self.seed, self.step, self.micro_batch = value

    def rng_key(self, ops: Ops) -> Array:
        """The key in memory that kernels read, (3,) int64: the same memory in every step."""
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
        kind: Name of this type of layer in parameter names and checkpoints; every layer class
            defines it.
        name: Name of this layer, unique in the model.
        number: Index of this layer in the model; part of the key of random masks.
        workspace_name: Name of its workspace among the activations of a pass.
        needs_input_gradient: False for the layers before the first parameters of a model.
        has_relu: Whether the layer applies a ReLU to its output.
        needs_collective: Whether a training pass communicates with the other ranks.
        always_collective: Whether every pass does, also outside training.
        defers_gradients: Whether all its parameter gradients are computed by `compute_gradients`.
        takes_ids: Whether the inputs are integers: indices of embeddings.
        field_shapes: The fields that it takes as a `FieldBatch`; none: it takes one array.
        field_dtypes: For a first layer, the input fields that the model takes as "int64" or "bool".
        capturable: Whether a CUDA graph can replay passes: they only launch kernels and matrix
            products, with the same arguments every time.
        recordable: Whether `Ops.record` can repeat passes on a CPU: they do nothing but what
            operations of the backend do. Each class says it for itself.
        has_batch_statistics: Whether a sample is normalized by the others of its batch.
        state_differs: Whether each rank has running statistics of its own.
        autocasts: Whether it computes in 16 bits by itself, as `runtime.precision` says; the layers
            around it then compute in float32.
        remark: What users should know about how it computes.
        unused: Parameters that have no part in its outputs, so that they are not trained.
        is_frozen: Whether none of its parameters is trained.
        reports_gradients: Whether its backward pass tells `runtime.ready` itself, part by part.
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

    def __init_subclass__(cls, *, base: bool = False, **kwargs: Any) -> None:
        """Check that the class defines `kind`, unless it is only a base class (`base=True`)."""
        super().__init_subclass__(**kwargs)
        cls.recordable = vars(cls).get("recordable", False)
        if not base and not isinstance(getattr(cls, "kind", None), str):
            raise ConfigError(
                f"the layer class {cls.__name__} does not define its kind",
                where=f"class {cls.__module__}.{cls.__qualname__}",
                remedy='name it as its parameters in checkpoints, for example kind = "my_layer"; '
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
        """Shape of an output sample for input samples of `shape`.

        Raises:
            ShapeError: The layer does not accept such samples; see `shape_error`.
        """

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        """Parameters for input samples of `shape`, named without the name of the layer."""
        return []

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        """Attach the layer to a model.

        Args:
            parameters: The flat buffers, which hold the declared parameters under `<layer
                name>.<parameter name>`.

        Raises:
            ConfigError: The layer is part of a model already; two positions would share its name
                and its activations.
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
        """Arrays of this layer in the current pass; their memory is reused in every step."""
        return self.runtime.activations.workspace(self.workspace_name)

    def children(self) -> list[tuple[str, Layer]]:
        """Layers inside this one and their names."""
        return []

    def walk(self) -> Iterator[Layer]:
        """This layer and all layers inside it."""
        yield self
        for _, child in self.children():
            yield from child.walk()

    def flops(self, shape: Shape) -> float:
        """Floating-point operations of the forward pass for one sample of `shape`.

        Elementwise operations, which are bound by memory bandwidth, are not counted.
        """
        return 0.0

    def activation_elements(self, shape: Shape) -> int:
        """Number of elements stored per sample of `shape` until the backward pass."""
        return math.prod(self.output_shape(shape))

    @abstractmethod
    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        """Compute the output of a batch.

        Args:
            x: The batch, (n, *input shape).
            train: Whether this is a training pass: random masks are drawn and running statistics
                updated.

        Returns:
            The output and the backward closure, which maps its gradient to that of `x`.
        """

    def value(self, name: str) -> Array:
        """View of the parameter `name` in the compute dtype."""
        return self.parameters.compute_value(f"{self.name}.{name}")

    def addend(self, name: str) -> Array:
        """View of a vector that a matrix product adds to its results, in their dtype."""
        return self.parameters.addend(f"{self.name}.{name}")

    def gradient(self, name: str) -> Array:
        """View of the gradient of the parameter `name`, for the backward closure to fill."""
        return self.parameters.gradient(f"{self.name}.{name}")

    def compute_gradients(self, work: Callable[[], None]) -> None:
        """In a backward pass: write parameter gradients, now or when a schedule has time for it.

        Args:
            work: Writes them. What it reads must stay as it is until the pass is released.
        """
        later = self.runtime.later
        if self.is_frozen:
            return
        if later is None:
            work()
        else:
            later.append(work)

    def shape_error(self, shape: Shape, needed: str) -> ShapeError:
        """Error for input samples that the layer does not accept.

        Args:
            shape: Shape of the samples.
            needed: What the layer needs, as a clause.
        """
        return ShapeError(
            f"input samples have shape {shape}, but {needed}",
            where=f"layer {self.name}",
            remedy="change the model's layers or its input shape",
        )


def number_layers(layers: Sequence[Layer]) -> list[str]:
    """Names of layers by kind and number: dense1, relu1, dense2."""
    numbers: Counter[str] = Counter()
    names = []
    for layer in layers:
        numbers[layer.kind] += 1
        names.append(f"{layer.kind}{numbers[layer.kind]}")
    return names
