"""The table of supported operations, and the conversion of a whole module to equivalent layers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain
from typing import Any

import numpy as np
import torch
from numpy.typing import DTypeLike

from mpidl.adapter.convert import attention, axes, images, joins, recurrent, unary
from mpidl.adapter.convert.context import Counterpart, TracedOperation, arrange, last, plain
from mpidl.adapter.convert.functions import BINARY, join_functions
from mpidl.adapter.convert.graph import Nest
from mpidl.adapter.convert.products import join_products, spell_sums
from mpidl.adapter.convert.rewrites import put_samples_first, spell_einsums
from mpidl.adapter.convert.static import RowArguments, check_tensor_hooks
from mpidl.adapter.convert.trace import BATCH, REMEDY, Tensor, TracedCall, trace_module
from mpidl.adapter.convert.weights import (
    ConvertedWeights,
    Draw,
    LayerInitializer,
    Sources,
    by_name,
    state_of,
)
from mpidl.adapter.tensors import Arguments, to_tensor
from mpidl.adapter.verify.attributes import HOOKS, user_hooks
from mpidl.backend import Ops
from mpidl.errors import ConfigError
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.containers import Identity
from mpidl.nn.model import Model, declare_layers
from mpidl.nn.specs import has_channels_second

Operation = Callable[[TracedOperation], Counterpart]

OPERATIONS: dict[str, Operation] = {
    "add": joins.add,
    **dict.fromkeys(("adaptive_avg_pool1d", "adaptive_avg_pool2d"), images.adaptive_pool),
    "adaptive_avg_pool3d": images.adaptive_pool,
    "affine": unary.affine,
    "alias": unary.same,
    **dict.fromkeys(("avg_pool1d", "avg_pool2d", "avg_pool3d"), images.average_pool),
    "bmm": joins.product,
    "cat": joins.concatenate,
    "clone": unary.same,
    "contiguous": unary.same,
    **dict.fromkeys(("conv1d", "conv2d", "conv3d"), images.convolution),
    "conv_transpose2d": images.transposed,
    "detach": unary.same,
    "dropout": unary.dropout,
    "embedding": unary.embedding,
    "feature_dropout": unary.dropout,
    "flatten": unary.change_shape,
    "flip": axes.part,
    "gelu": unary.activation,
    "gelu_tanh": unary.activation,
    "getitem": recurrent.choose_result,
    "group_norm": images.group_norm,
    "hard_sigmoid": unary.activation,
    "hard_swish": unary.activation,
    "hardtanh": unary.clamp,
    "layer_norm": unary.row_norm,
    "leaky_relu": unary.leaky_relu,
    "linear": unary.linear,
    "log_softmax": unary.softmax,
    "matmul": joins.product,
    **dict.fromkeys(("max_pool1d", "max_pool2d", "max_pool3d"), images.pool),
    "mean": images.mean,
    "mul": joins.multiply,
    "narrow": axes.part,
    "pad": axes.pad,
    **dict.fromkeys(axes.SEVERAL, axes.several),
    "permute": unary.change_order,
    "relu": unary.activation,
    "recurrent": recurrent.recurrent,
    "reshape": unary.change_shape,
    "rms_norm": unary.row_norm,
    "roll": axes.part,
    "scaled_dot_product_attention": joins.attention,
    "select": recurrent.select,
    "select_element": axes.select,
    "self_attention": attention.self_attention,
    "sigmoid": unary.activation,
    "silu": unary.activation,
    "slice": axes.part,
    "softmax": unary.softmax,
    "squeeze": unary.change_shape,
    "tanh": unary.activation,
    "to": unary.same,
    "transpose": unary.change_order,
    "unflatten": unary.change_shape,
    "unsqueeze": unary.change_shape,
    **dict.fromkeys(("upsample_bilinear2d", "upsample_linear1d"), axes.resize),
    **dict.fromkeys(("upsample_nearest1d", "upsample_nearest2d"), axes.resize),
    "upsample_bicubic2d": axes.resize,
    "upsample_trilinear3d": axes.resize,
    "view": unary.change_shape,
}


REWRITES: tuple[Callable[[list[TracedCall]], None], ...] = (
    put_samples_first,
    recurrent.part_recurrent,
    join_functions,
    spell_sums,
    spell_einsums,
    join_products,
    attention.join_attention,
)


def rewrite_calls(first: TracedCall, last: TracedCall) -> None:
    """Apply all rewrite passes to the calls between input and output, in place. Call it once."""
    for rewrite in REWRITES:
        rewrite(_needed(first, last))


def make_all(
    first: TracedCall, last: TracedCall, first_made: Counterpart, synchronized: bool
) -> dict[TracedCall, Counterpart]:
    """Convert the calls between input and output, after `rewrite_calls`.

    Args:
        first: The input call.
        last: The call that produces the output.
        first_made: The conversion result for the input call, which defines the axis layout of the
            input.
        synchronized: Use synchronized batch norm, with statistics over all ranks.

    Raises:
        ConfigError: An operation has no counterpart.
    """
    calls = _needed(first, last)
    users = Counter(source for call in calls for source in call.inputs)
    converters = OPERATIONS | {"batch_norm": images.batch_norm(synchronized)}
    counterparts = {first: first_made}
    for call in calls:
        if call is first:
            continue
        if call.op not in converters:
            raise ConfigError(
                f"the operation {call.op} has no counterpart among mpidl's layers",
                where=call.where,
                remedy=REMEDY,
            )
        with call.understood():
            counterparts[call] = converters[call.op](TracedOperation(call, counterparts, users))
    return counterparts


def _needed(first: TracedCall, last: TracedCall) -> list[TracedCall]:
    """Return the calls that depend on the input and affect the output, in topological order."""
    depends: dict[TracedCall, bool] = {first: True}
    order = [first]
    waiting = [last]
    while waiting:
        call = waiting[-1]
        rest = [source for source in call.inputs if source not in depends]
        if rest and call not in depends:
            waiting.extend(rest)
            continue
        waiting.pop()
        if call not in depends:
            depends[call] = any(depends[source] for source in call.inputs)
            order += [call] if depends[call] else []
    return order


def _usual(call: TracedCall) -> Any:
    """Return the layout of a model's input or output: channels last for images and fields."""
    return last(call.shape) if has_channels_second(len(call.size) - 1) else plain(call.shape)


class Converted:
    """The layers that are equivalent to a module.

    Args:
        weighted: The layers, at any depth, whose parameters are initialized from tensors of the
            PyTorch module.
    """

    def __init__(self, layers: list[Layer], weighted: list[LayerInitializer]) -> None:
        self.layers = layers
        self._weighted = weighted

    def draw_by(self, draw: Draw) -> None:
        """Set the function that maps a `WeightOrigin` and a seed to initial values."""
        for layer in self._weighted:
            layer.draw = draw

    def name_by(self, weights: ConvertedWeights) -> None:
        """Attach the module's parameter names to the converted parameters."""
        for layer in self._weighted:
            layer.weights = weights

    def sources(self, shape: Shape) -> Sources:
        """Return the `WeightOrigin` of each parameter, by its name in the model."""
        declare_layers(self.layers, shape)  # names them
        return by_name(self._weighted)


class Conversion:
    """The traced operations of a module, from which equivalent layers can be built.

    Args:
        module: The module; it is not changed.
        synchronized: Use synchronized batch norm, with statistics over all ranks.
        arguments: How the module takes a batch, or None for one tensor.
        check: Reject the module if later passes could run other operations than the traced pass.
        strict: Keep the limits that decide `model.kernels = "auto"`, and so must never change.
            Otherwise also accept float64, frozen and unused parameters, and `y[:, 0]` of a vector.

    Attributes:
        arguments: How the module takes a batch, including which fields are integers.
        dtype: The precision in which the module is traced.

    Raises:
        ConfigError: The module cannot be traced.
    """

    def __init__(
        self,
        module: Any,
        shape: Shape,
        title: str = "the module",
        *,
        synchronized: bool = True,
        arguments: Arguments | None = None,
        check: bool = True,
        strict: bool = True,
    ) -> None:
        _check_layers(module, title)
        if check:
            check_tensor_hooks(module, title)
        self._module, self._title, self._synchronized = module, title, synchronized
        self._strict = strict
        is_float64 = {tensor.dtype for tensor in module.parameters()} == {torch.float64}
        self.dtype = np.dtype(np.float64 if is_float64 and not strict else np.float32)
        batches = _batches(shape, RowArguments.of(arguments or Arguments()), self.dtype)
        record = trace_module(module, batches, title, check=check)
        self._first, self._last, self.arguments = record.first, record.last, record.arguments
        if not isinstance(self._last, TracedCall) or not self._last.size:
            raise ConfigError("the module must return a tensor", where=title, remedy=REMEDY)
        if not strict:
            _relax_calls(_needed(self._first, self._last), module)
        rewrite_calls(self._first, self._last)

    def make(self) -> Converted:
        """Build a new set of layers.

        Raises:
            ConfigError: An operation has no counterpart.
        """
        first, end = self._first, self._last
        counterparts = make_all(first, end, Counterpart([], _usual(first)), self._synchronized)
        to_output = arrange(counterparts[end].layout, end.shape, _usual(end))
        layers: list[Layer] = [*Nest(counterparts, first).between(first, end), *to_output]
        weighted = list(
            chain.from_iterable(counterpart.weighted for counterpart in counterparts.values())
        )
        _check_tensors(self._module, weighted, self._title, strict=self._strict)
        return Converted(layers or [Identity()], weighted)


def _relax_calls(calls: list[TracedCall], module: torch.nn.Module) -> None:
    """Let vectors be indexed, and make constants of the frozen parameters in arithmetic."""
    parameters = module.named_parameters(remove_duplicate=False)
    frozen = {name: tensor for name, tensor in parameters if not tensor.requires_grad}

    def bind_operands(call: TracedCall) -> None:
        for name, operand in call.arguments.items():
            if isinstance(operand, Tensor) and operand.name in frozen:
                value = frozen[operand.name].detach().cpu().clone()
                call.arguments[name] = replace(operand, value=value)
            elif isinstance(operand, TracedCall) and not operand.varies:
                bind_operands(operand)

    for call in calls:
        if call.op in BINARY:
            bind_operands(call)
        elif call.op == "select" and len(call.size) == 1:
            call.op = "select_element"


def _batches(
    shape: Shape, arguments: Arguments, dtype: DTypeLike
) -> Iterator[tuple[Arguments, Any]]:
    """Yield the candidate input batches for tracing: floating-point values, then token ids."""
    x = to_tensor(np.zeros((BATCH, *shape), dtype)).contiguous()
    yield from ((choice, x) for choice in arguments.choices())
    if len(shape) == 1 and not arguments.fields:
        yield arguments, torch.zeros(BATCH, *shape, dtype=torch.int64)


def _check_layers(module: Any, title: str) -> None:
    """Reject features that the trace does not show: hooks and batch norm with momentum=None."""
    for name, submodule in module.named_modules():
        if getattr(submodule, "momentum", 0) is None:
            raise ConfigError(
                "momentum=None has no counterpart in mpidl's batch norm",
                where=", ".join(filter(None, (title, name))),
                remedy="choose a momentum, or train the module in PyTorch",
            )
    for name, submodule in module.named_modules():
        if any(user_hooks(submodule, kind) for kind in HOOKS):
            raise ConfigError(
                "the module has hooks, which mpidl's layers cannot run",
                where=", ".join(filter(None, (title, name))),
                remedy="remove them, or train the module in PyTorch",
            )


def _check_tensors(
    module: Any, weighted: list[LayerInitializer], title: str, *, strict: bool
) -> None:
    """Reject a module if the converted layers would not train the same tensors in the same way.

    Raises:
        ConfigError: A parameter is used twice, or a constant would be trained. With `strict`,
            also if a parameter is unused or frozen.
    """
    same = {name: id(tensor) for name, tensor in module.named_parameters(remove_duplicate=False)}
    used = [same.get(t.name) for w in weighted for s in w.sources.values() for t in s.tensors]
    for layer in weighted:
        for part, source in layer.sources.items():
            constant = [t.name for t in source.tensors if t.name not in same]
            if constant and not part.startswith("running_"):
                what = f"{constant[0]} is not a parameter, but the converted layer would train it"
                raise ConfigError(what, where=title, remedy=REMEDY)
    for name, tensor in module.named_parameters():
        problem = None
        if used.count(id(tensor)) > 1:
            problem = "is used by several operations"
        elif strict and id(tensor) not in used:
            problem = "is not used"
        elif strict and not tensor.requires_grad:
            problem = "is excluded from training (requires_grad=False)"
        if problem:
            raise ConfigError(f"the parameter {name} {problem}", where=title, remedy=REMEDY)


def make_model(converted: Converted, module: Any, shape: Shape, ops: Ops, **more: Any) -> Model:
    """Build a model from converted layers, with the module's current weights.

    Args:
        more: Further arguments of `Model`.
    """
    state = state_of(module)
    converted.draw_by(lambda source, seed: source.from_module(state))
    model = Model(converted.layers, shape, ops, **more)
    model.parameters.initialize(0)
    converted.draw_by(lambda source, seed: source.from_module(state_of(module)))
    return model
