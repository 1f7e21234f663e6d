"""Lets a model's last dense layer and the cross-entropy share one padded array of logits."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from mpidl.backend import Array
from mpidl.nn.layers.dense import Dense
from mpidl.nn.losses.base import Loss
from mpidl.nn.losses.builtin import CrossEntropy
from mpidl.nn.model import Forward, Model


def padded_logits(
    model: Forward, loss: Loss, targets: Array, *, overwrite: bool
) -> AbstractContextManager[None]:
    """Return a context for one forward pass and its loss, in which logits are never copied.

    Tensor cores need rows that are aligned to 16 bytes, which a vocabulary of 50,257 tokens is not.
    Within the context, the outputs may be a view of an array with longer rows. It has no effect on
    a CPU, or with any other last layer or loss, whose code may expect contiguous arrays.

    Args:
        overwrite: Let the loss overwrite the logits with their gradient.
    """
    if type(model) is not Model or not model.ops.fuses_glue or type(loss) is not CrossEntropy:
        return nullcontext()
    layer = model.layers[-1]
    if type(layer) is not Dense or layer._is_activated or targets.dtype.kind == "f":
        return nullcontext()
    return _sharing(layer, loss, overwrite)


@contextmanager
def _sharing(layer: Dense, loss: CrossEntropy, overwrite: bool) -> Iterator[None]:
    layer._pads_output = loss._has_padded_logits = True
    loss._overwrites_logits = overwrite
    try:
        yield
    finally:
        layer._pads_output = loss._has_padded_logits = False
        loss._overwrites_logits = False
