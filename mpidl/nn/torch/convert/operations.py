"""The table of supported PyTorch operations, and the passes that rewrite and convert a trace."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from mpidl.errors import ConfigError
from mpidl.nn.torch.convert import attention, images, recurrent
from mpidl.nn.torch.convert import axes as parts
from mpidl.nn.torch.convert import joins as joined
from mpidl.nn.torch.convert import unary as plain
from mpidl.nn.torch.convert.context import Counterpart, TracedOperation
from mpidl.nn.torch.convert.functions import join_functions
from mpidl.nn.torch.convert.matmul import join_products, spell_sums
from mpidl.nn.torch.convert.rewrites import put_samples_first, spell_einsums
from mpidl.nn.torch.convert.trace import REMEDY, TracedCall

Operation = Callable[[TracedOperation], Counterpart]

OPERATIONS: dict[str, Operation] = {
    "add": joined.add,
    **dict.fromkeys(("adaptive_avg_pool1d", "adaptive_avg_pool2d"), images.adaptive_pool),
    "adaptive_avg_pool3d": images.adaptive_pool,
    "affine": plain.affine,
    "alias": plain.same,
    **dict.fromkeys(("avg_pool1d", "avg_pool2d", "avg_pool3d"), images.average_pool),
    "bmm": joined.product,
    "cat": joined.concatenate,
    "clone": plain.same,
    "contiguous": plain.same,
    **dict.fromkeys(("conv1d", "conv2d", "conv3d"), images.convolution),
    "conv_transpose2d": images.transposed,
    "detach": plain.same,
    "dropout": plain.dropout,
    "embedding": plain.embedding,
    "feature_dropout": plain.dropout,
    "flatten": plain.change_shape,
    "flip": parts.part,
    "gelu": plain.activation,
    "gelu_tanh": plain.activation,
    "getitem": recurrent.choose_result,
    "group_norm": images.group_norm,
    "hard_sigmoid": plain.activation,
    "hard_swish": plain.activation,
    "hardtanh": plain.clamp,
    "layer_norm": plain.row_norm,
    "leaky_relu": plain.leaky_relu,
    "linear": plain.linear,
    "log_softmax": plain.softmax,
    "matmul": joined.product,
    "max_pool2d": images.pool,
    "mean": images.mean,
    "mul": joined.multiply,
    "narrow": parts.part,
    "pad": parts.pad,
    **dict.fromkeys(parts.SEVERAL, parts.several),
    "permute": plain.change_order,
    "relu": plain.activation,
    "recurrent": recurrent.recurrent,
    "reshape": plain.change_shape,
    "rms_norm": plain.row_norm,
    "roll": parts.part,
    "scaled_dot_product_attention": joined.attention,
    "select": recurrent.select,
    "self_attention": attention.self_attention,
    "sigmoid": plain.activation,
    "silu": plain.activation,
    "slice": parts.part,
    "softmax": plain.softmax,
    "squeeze": plain.change_shape,
    "tanh": plain.activation,
    "to": plain.same,
    "transpose": plain.change_order,
    "unflatten": plain.change_shape,
    "unsqueeze": plain.change_shape,
    **dict.fromkeys(("upsample_bilinear2d", "upsample_linear1d"), parts.resize),
    **dict.fromkeys(("upsample_nearest1d", "upsample_nearest2d"), parts.resize),
    "upsample_bicubic2d": parts.resize,
    "upsample_trilinear3d": parts.resize,
    "view": plain.change_shape,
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
