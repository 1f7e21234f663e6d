"""The table of supported PyTorch operations, and the passes that rewrite and convert a trace."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from mpidl.errors import ConfigError
from mpidl.nn.torch.convert import attention, axes, images, joins, recurrent, unary
from mpidl.nn.torch.convert.context import Counterpart, TracedOperation
from mpidl.nn.torch.convert.functions import join_functions
from mpidl.nn.torch.convert.matmul import join_products, spell_sums
from mpidl.nn.torch.convert.rewrites import put_samples_first, spell_einsums
from mpidl.nn.torch.convert.trace import REMEDY, TracedCall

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
    "max_pool2d": images.pool,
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
        first_made: The counterpart of the input, which defines its layout.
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
                f"the operation {call.op} has no counterpart", where=call.where, remedy=REMEDY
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
