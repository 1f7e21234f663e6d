"""A model: a sequence of layers over one flat parameter buffer."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, pairwise
from typing import Any, cast

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops
from mpidl.errors import BackendError, ShapeError
from mpidl.former import with_former_names
from mpidl.nn.frozen import LOSS, check_patterns, freeze, is_learned, need_gradients
from mpidl.nn.layer import ActivationPool, Backward, Layer, Runtime, Shape, number_layers
from mpidl.nn.layers.containers import FieldBatch, fuse
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.specs import Layout, ParameterSpec
from mpidl.nn.tied import Ties, check_tied


@dataclass(frozen=True)
class Description:
    """A ready-made model.

    Attributes:
        name: The model, as `model.name` calls it.
        input_shape: Shape of an input sample that the layers were made for.
    """

    name: str
    options: Mapping[str, Any]
    input_shape: tuple[int, ...]


class DescribedLayers(list[Layer]):
    """The layers of a ready-made model: a list like any other."""

    def __init__(self, layers: Iterable[Layer], description: Description) -> None:
        super().__init__(layers)
        self._made = tuple(self)
        self._description = description

    def description(self, input_shape: tuple[int, ...]) -> Description | None:
        """What a model of these layers is; None: the list or the shape has changed since."""
        same = tuple(self) == self._made and input_shape == self._description.input_shape
        return self._description if same else None


def describe_layers(layers: Sequence[Layer], input_shape: tuple[int, ...]) -> Description | None:
    """What a model of these layers is; None: no ready-made one."""
    return layers.description(input_shape) if isinstance(layers, DescribedLayers) else None


# Called during backward as soon as the gradients [start, stop) of the flat buffer are final.
GradientsReady = Callable[[int, int], None]
# Takes the gradient of the output; returns that of the input, where the model computes it.
ModelBackward = Callable[[Array, GradientsReady | None], "Array | None"]


@dataclass(frozen=True)
class Ends:
    """What goes into the first layer of a whole model, and comes out of its last.

    Attributes:
        takes_ids: Whether the inputs are integers.
    """

    input_shape: Shape
    output_shape: Shape
    takes_ids: bool


@dataclass(frozen=True)
class Chunk:
    """Layers that samples pass one after another.

    Attributes:
        layers: The first of the model's layers, and the one behind the last.
        takes_ids: Whether the inputs are integers.
    """

    layers: tuple[int, int]
    input_shape: Shape
    output_shape: Shape
    takes_ids: bool


@with_former_names
class Model:
    """A sequence of layers and their parameters.

    Parameters are zero until `parameters.initialize(seed)`, or until they are filled by hand. The
    first training pass initializes what is still zero then, from seed 0.

    Args:
        layers: The layers, which are named by kind and number (conv2d1, dense1, dense2, ...).
        dtype: Dtype of parameters and gradients, float32 or float64.
        compute_dtype: Dtype of activations and matrix products. On a CPU bfloat16 is that of the
            factors of products only; float16 needs a GPU.
        input_gradient: Backward also returns the gradient of the input, valid until its memory is
            used by the next forward pass.
        frozen: Parameters that are not trained: names, or patterns of names ("conv*"); the name of
            a layer stands for all that is in it.
        part: Positions of the layers that this model has, in one or several chunks that follow one
            another only in the whole model; None: all. Their names, their initial parameters and
            their random masks are those of the whole model.

    Attributes:
        chunks: Parts of the model that samples pass apart from each other.
        ends: What goes into the whole model, and comes out of it.
        parameters: Flat buffers of parameters and gradients.
        runtime: State of the run that the layers depend on.
        ranges: First and last trainable parameter of each layer, or None.
        takes_ids: Whether the inputs are integers.
        field_dtypes: The input fields that it takes as "int64" or "bool", by name.
        needs_collective: Whether a training pass of the whole model communicates with other ranks.
        always_collective: Whether every pass does, also outside training.
        defers_gradients: Whether `runtime.later` can take the work for parameter gradients.
        capturable: Whether a CUDA graph can replay a pass.
        recordable: Whether `Ops.record` can repeat one on a CPU.
        description: What ready-made model it is; None: it is no such one, or only a part of one.

    Raises:
        BackendError: The backend cannot compute in these dtypes.
        ConfigError: A layer object is used twice.
        ShapeError: A layer does not accept the output of the one before it.
    """

    def __init__(
        self,
        layers: Sequence[Layer],
        input_shape: Shape,
        ops: Ops,
        *,
        dtype: DTypeLike = np.float32,
        compute_dtype: DTypeLike | None = None,
        input_gradient: bool = False,
        frozen: Sequence[str] = (),
        part: Sequence[range] | None = None,
    ) -> None:
        ops, compute_dtype = _choose_types(ops, dtype, compute_dtype)
        every = list(layers)
        self.description = None if part else describe_layers(layers, tuple(input_shape))
        parts = [range(len(every))] if part is None else list(part)
        fuse(every)
        declared, shapes = _declare(every, input_shape, frozen, input_gradient, part is None)
        own = [declared[index] for one in parts for index in one]
        for number, layer in enumerate(chain.from_iterable(one.walk() for one in every)):
            layer.number = number
        self.layers = [every[index] for one in parts for index in one]
        self.input_shape, self.output_shape = shapes[parts[0].start], shapes[parts[-1].stop]
        self.ops = ops
        self.input_gradient = input_gradient or any(map(is_learned, declared[: parts[0].start]))
        self._passes = ActivationPool(ops)
        self.runtime = Runtime(self._passes.free[0], model=weakref.ref(self))
        self.ranges = [_range(specs) for specs in own]
        self.chunks = _chunks(parts, shapes, every)
        self._shapes = {chunk.input_shape for chunk in self.chunks}
        specs = list(chain.from_iterable(own))
        self._parameter_shapes = {spec.name: spec.shape for spec in specs}
        whole = Layout.of([spec.whole for spec in chain.from_iterable(declared)])
        ties = Ties.of(own, [chunk.layers for chunk in self.chunks])
        self.parameters = FlatParameters(
            specs, ops, dtype, compute_dtype=compute_dtype, whole=whole, ties=ties
        )
        self._tied = {
            layer.name: [spec.name for spec in specs if spec.tied]
            for layer, specs in zip(self.layers, own, strict=True)
        }
        for layer in self.layers:
            layer.bind(ops, self.parameters, self.runtime)
        self.takes_ids = any(chunk.takes_ids for chunk in self.chunks)
        self._describe(every, shapes)
        self.defers_gradients = all(
            layer.defers_gradients or layer.name not in self.parameters.holders
            for layer in self.walk()
        )
        self.capturable = all(layer.capturable for layer in self.walk())
        self.recordable = not any(ties.shared) and all(layer.recordable for layer in self.walk())

    def _describe(self, every: Sequence[Layer], shapes: Sequence[Shape]) -> None:
        """What the whole model is, of which this may be a part."""
        layers = [layer for one in every for layer in one.walk()]
        self.ends = Ends(shapes[0], shapes[-1], any(layer.takes_ids for layer in layers))
        self.field_dtypes = dict(every[0].field_dtypes) if every else {}
        self.needs_collective = any(layer.needs_collective for layer in layers)
        self.always_collective = any(layer.always_collective for layer in layers)

    def admit(self, layers: Sequence[Layer], input_shape: Shape) -> Shape:
        """Take samples of another shape too, with the same parameters: parts of the samples.

        Args:
            layers: The same layers, made for that shape.

        Returns:
            Shape of an output sample.

        Raises:
            ShapeError: They would have other parameters.
        """
        layers = list(layers)
        fuse(layers)
        declared, shapes = declare_layers(layers, tuple(input_shape))
        for spec in chain.from_iterable(declared):
            own = self._parameter_shapes.get(spec.name)
            if own != spec.shape:
                raise ShapeError(
                    f"{spec.name} has the shape {own} for samples of shape {self.input_shape}, "
                    f"but {spec.shape} for {tuple(input_shape)}",
                    remedy="choose a model that is convolutional throughout",
                )
        self.accept(input_shape)
        return shapes[-1]

    def accept(self, shape: Shape) -> None:
        """Let samples of another shape pass, for which the layers are known to be right."""
        self._shapes.add(tuple(shape))

    @property
    def output_layer(self) -> Layer:
        """Return the last layer, not counting one that only holds the parameters of a loss."""
        return self.layers[-2 if self.layers[-1].kind == LOSS else -1]

    def walk(self) -> Iterator[Layer]:
        """All layers, including nested ones."""
        for layer in self.layers:
            yield from layer.walk()

    def forward(
        self, x: Array, *, train: bool = False, until: str | None = None, chunk: int = 0
    ) -> tuple[Array, ModelBackward]:
        """Compute the output of a batch.

        Args:
            x: The batch, (n, *input_shape), or samples of another shape that was admitted. Views,
                other floating-point dtypes, and host arrays for a GPU are copied. Several fields
                are a `FieldBatch`, or rows of all their elements.
            train: Keep the activations until the backward pass has finished; several passes may be
                in flight. Otherwise, and afterwards, the next forward pass may overwrite output
                and activations.
            until: Name of the layer whose output is wanted; None: the last.
            chunk: Which of `chunks` the samples pass.

        Returns:
            The output and the backward pass, which can be called once. It takes the gradient of
            the output and optionally a callback for gradients that have become final.

        Raises:
            ShapeError: The shape or the dtype of the samples does not fit the model.
        """
        x = self._usable(x, takes_ids=self.chunks[chunk].takes_ids)
        if tuple(x.shape[1:]) not in self._shapes:
            raise ShapeError(
                f"the model takes samples of shape {self.input_shape}, but got "
                f"{tuple(x.shape[1:])}",
                remedy="shard the data in the model's shape, or change the model",
            )
        self.parameters.refresh(train=train)
        this = self._passes.begin(self.runtime.key, until)
        self.runtime.activations = this.activations
        steps: list[Backward] = []
        storage = self.parameters.storage
        start, stop = self.chunks[chunk].layers
        for layer in self.layers[start:stop]:
            storage.enter(layer.name, *self._tied.get(layer.name, ()))
            x, step = layer.forward(x, train=train)
            steps.append(self._last_step(layer, step, x) if layer.name == until else step)
            if layer.name == until:
                break
        if not train:
            this.release()

        def backward(dy: Array, ready: GradientsReady | None = None) -> Array | None:
            this.begin_backward()
            before, self.runtime.key = self.runtime.key, this.key
            self.runtime.activations = this.activations
            self._clear_shared(chunk)
            try:
                # layers overwrite the gradient that they receive
                writable = getattr(dy.flags, "writeable", True)
                return self._propagate(steps, dy if writable else dy.copy(), ready, start)
            finally:
                if self.runtime.key == this.key:  # else `ready` has begun another pass
                    self.runtime.key = before
                if (later := self.runtime.later) is None:
                    this.release()
                else:
                    later.append(this.release)

        return x, backward

    def _last_step(self, layer: Layer, step: Backward, y: Array) -> Backward:
        """The backward pass of a layer, with a ReLU that the next one, which has not run, does."""
        if not getattr(layer, "relu_gradient_is_fused", False):
            return step

        def backward(dy: Array) -> Array | None:
            self.ops.relu_backward(dy, y, dy)
            return step(dy)

        return backward

    def _clear_shared(self, chunk: int) -> None:
        """Zero the gradients that several layers add to, before the first of them does."""
        names, later = self.parameters.ties.shared[chunk], self.runtime.later

        def clear() -> None:
            for name in names:
                self.parameters.gradient(name)[...] = 0

        if later is None:
            clear()
        else:
            later.append(clear)

    def _propagate(
        self, steps: Sequence[Backward], dy: Array, ready: GradientsReady | None, first: int
    ) -> Array | None:
        """Run the backward closures of the layers from `first` on, in reverse order."""
        storage = self.parameters.storage
        gradient: Array | None = dy
        for index in range(first + len(steps) - 1, first - 1, -1):
            if gradient is None:
                break
            name = self.layers[index].name
            storage.enter(name, *self._tied.get(name, ()))
            reports = self.layers[index].reports_gradients
            self.runtime.ready = ready if reports else None
            gradient = steps[index - first](gradient)
            names = self.ranges[index]
            if ready is not None and names is not None and not reports:
                slots = self.parameters.slots
                ready(slots[names[0]].start, slots[names[1]].stop)
        return gradient if first or self.input_gradient else None

    def _usable(self, x: Any, *, takes_ids: bool) -> Array:
        """`x` as layers need it: contiguous on the device, in the compute dtype, or int64 ids."""
        xp = self.ops.xp
        fields = self.layers[0].field_shapes if self.layers else None
        if isinstance(x, FieldBatch):
            compute_dtype = self.parameters.compute_dtype
            return cast(Array, x) if fields else x.write_rows(xp.empty(x.shape, compute_dtype))
        given: Array = x if isinstance(x, xp.ndarray) else self.ops.to_device(np.asarray(x))
        if fields and given.shape[1:] == self.input_shape:
            return cast(Array, FieldBatch.of_rows(given, fields))
        wanted = np.dtype(np.int64) if takes_ids else self.parameters.compute_dtype
        kinds = "iu" if takes_ids else "fiub"
        if given.dtype.kind not in kinds and given.dtype not in self.ops.half_types:
            numbers = "ids (whole numbers)" if takes_ids else "real numbers"
            raise ShapeError(
                f"the model takes {numbers}, but got {given.dtype}",
                where=f"layer {self.layers[0].name}",
                remedy="convert the input: tokens to int64, fields to float32",
            )
        if given.dtype == wanted and given.flags.c_contiguous:
            return given
        converted: Array = xp.ascontiguousarray(given, wanted)
        return converted


def _declare(
    layers: Sequence[Layer],
    shape: Shape,
    frozen: Sequence[str],
    input_gradient: bool,
    ends_early: bool,
) -> tuple[list[list[ParameterSpec]], list[Shape]]:
    """As `declare_layers`, with patterns of `frozen` that are checked.

    Where backward passes do not end early, other ranks have layers and wait for their gradients.
    """
    found = declare_layers(layers, tuple(shape), input_gradient=input_gradient, frozen=frozen)
    if frozen and not ends_early:
        need_gradients(layers, found[0])
    check_patterns(chain.from_iterable(found[0]), frozen)
    return found


def declare_layers(
    layers: Sequence[Layer],
    shape: Shape,
    *,
    input_gradient: bool = False,
    frozen: Sequence[str] = (),
) -> tuple[list[list[ParameterSpec]], list[Shape]]:
    """Name the layers of a model.

    Args:
        shape: Shape of an input sample.
        input_gradient: The gradient of the input is wanted.
        frozen: See `Model`.

    Returns:
        The parameters of each layer, also tied ones; the shape of an input sample of each, and of
        an output sample of the last.

    Raises:
        ConfigError: A parameter is tied to one that is not there.
    """
    declared: list[list[ParameterSpec]] = []
    shapes = [shape]
    for layer, name in zip(layers, number_layers(layers), strict=True):
        layer.name = name
        output_shape = layer.output_shape(shapes[-1])
        own = freeze((spec.inside(name) for spec in layer.declare(shapes[-1])), frozen)
        check_tied(own, declared, name)
        layer.needs_input_gradient = input_gradient or any(map(_trained, declared))
        declared.append(own)
        shapes.append(output_shape)
    return declared, shapes


def _chunks(
    parts: Sequence[range], shapes: Sequence[Shape], layers: Sequence[Layer]
) -> list[Chunk]:
    """The chunks of a model that has some layers of a whole one."""
    edges = [0, *accumulate(map(len, parts))]
    ids = [
        any(inner.takes_ids for index in part for inner in layers[index].walk()) for part in parts
    ]
    return [
        Chunk(edge, shapes[part.start], shapes[part.stop], takes_ids)
        for edge, part, takes_ids in zip(pairwise(edges), parts, ids, strict=True)
    ]


def _trained(specs: Sequence[ParameterSpec]) -> list[str]:
    return [spec.name for spec in specs if spec.trainable and not spec.tied]


def _range(specs: Sequence[ParameterSpec]) -> tuple[str, str] | None:
    """The first and the last trainable parameter of a layer."""
    trained = _trained(specs)
    return (trained[0], trained[-1]) if trained else None


def _choose_types(
    ops: Ops, dtype: DTypeLike, compute_dtype: DTypeLike | None
) -> tuple[Ops, DTypeLike]:
    """The backend as a model uses it, and the dtype of its activations."""
    compute = np.dtype(dtype if compute_dtype is None else compute_dtype)
    _check_dtypes(ops, np.dtype(dtype), compute)
    return (ops.rounding(compute), dtype) if compute in ops.factor_types else (ops, compute)


def _check_dtypes(ops: Ops, dtype: np.dtype[Any], compute: np.dtype[Any]) -> None:
    if dtype not in (np.float32, np.float64):
        raise BackendError(f"no kernels for models of {dtype}", remedy="use float32 or float64")
    known = (*ops.half_types, *ops.factor_types)
    if compute != dtype and (dtype != np.float32 or compute not in known):
        remedy = (
            "use bfloat16 or float32 (train.precision); float16 needs a GPU (backend.name = "
            "'cupy'), and 16 bits need float32 parameters"
        )
        if dtype == np.float32 and ops.half_types:
            remedy = (
                f"use {' or '.join(map(str, ops.half_types))}; bfloat16 needs a GPU of compute "
                "capability 8.0, CuPy 14 and NumPy 2.1.2"
            )
        raise BackendError(
            f"the {ops.name} backend cannot compute a {dtype} model in {compute}", remedy=remedy
        )
