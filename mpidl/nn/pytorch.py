"""PyTorch modules that compute with our kernels, and their weights back."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from mpidl.backend import Ops, create_ops
from mpidl.errors import ConfigError
from mpidl.extras import load_extra
from mpidl.nn.model import Model


def from_torch(
    module: Any,
    shape: Sequence[int] | Mapping[str, Sequence[int]],
    ops: Ops | None = None,
    *,
    synchronized: bool = True,
    samples: Any = None,
) -> Model:
    """Make a model of our layers that computes what a PyTorch module does, with its weights.

    Outputs and gradients are first compared with those of the module, at several batch sizes.

    Args:
        module: A `torch.nn.Module` with one output; it is not changed.
        shape: Shape of an input sample, channels last: (28, 28, 1) for images. Of several inputs
            those by argument; the model takes rows then, with all elements of one input behind the
            other.
        ops: The backend; by default that of the first GPU, or of the processors.
        synchronized: Let batch norms take their statistics over the batches of all ranks.
        samples: Real samples for that comparison, as the model takes them: (n, *shape), or a
            dictionary of such arrays. Random inputs of several scales are tried in any case.

    Raises:
        ConfigError: An operation has no counterpart, Python code decides what a pass computes, or
            the results differ. The message names the operation, attribute or line.
    """
    load_extra("torch", "from_torch")
    from mpidl.nn.torch.convert.check import check_agreement
    from mpidl.nn.torch.convert.conversion import Conversion, make_model
    from mpidl.nn.torch.convert.weights import ConvertedWeights

    title = type(module).__name__
    whole, arguments = _inputs(shape)
    rows = None if samples is None else _pack_samples(samples, shape)
    conversion = Conversion(module, whole, title, synchronized=synchronized, arguments=arguments)
    check_agreement(conversion, module, whole, title, rows)
    converted, origins = conversion.make(), conversion.make().sources(whole)
    converted.name_by(ConvertedWeights(module, conversion.arguments, origins))
    return make_model(converted, module, whole, create_ops() if ops is None else ops)


def _pack_samples(samples: Any, shape: Sequence[int] | Mapping[str, Sequence[int]]) -> Any:
    """Return samples as one array, in the layout that the converted model takes."""
    from mpidl.nn.torch.state_dict import tensor_to_numpy

    shapes = shape if isinstance(shape, Mapping) else {"samples": shape}
    given = samples if isinstance(samples, Mapping) else {"samples": samples}
    arrays = {name: tensor_to_numpy(value) for name, value in given.items()}
    expected = {name: tuple(size) for name, size in shapes.items()}
    actual = {name: array.shape[1:] for name, array in arrays.items()}
    if actual != expected or len({array.shape[:1] for array in arrays.values()}) > 1:
        raise ConfigError(
            f"samples must have the shapes {expected} after a common batch axis, got "
            f"{ {name: array.shape for name, array in arrays.items()} }",
            where="from_torch",
            remedy="pass a batch with its channels last, such as x.movedim(1, -1) for images",
        )
    if not isinstance(shape, Mapping):
        return arrays["samples"]
    rows = [arrays[name].reshape(-1, math.prod(size)) for name, size in shape.items()]
    return np.concatenate(rows, axis=1)


def _inputs(shape: Sequence[int] | Mapping[str, Sequence[int]]) -> tuple[tuple[int, ...], Any]:
    """Shape of a whole sample, and how the module takes it."""
    from mpidl.nn.torch.arguments import Arguments

    if not isinstance(shape, Mapping):
        return tuple(shape), Arguments()
    fields = {name: tuple(one) for name, one in shape.items()}
    return (sum(map(math.prod, fields.values())),), Arguments(fields, tuple(fields))


def to_torch(
    model: Model, module: Any, shape: Mapping[str, Sequence[int]] | None = None
) -> dict[str, Any]:
    """The weights of a model under the names that they have in its module.

    Args:
        model: Made by `from_torch` of this module, or of another with the same operations.
        module: The module; it is not changed.
        shape: Shapes of several inputs, as `from_torch` got them.

    Returns:
        A `state_dict` for `module.load_state_dict`.

    Raises:
        ConfigError: The model has other parameters.
    """
    load_extra("torch", "to_torch")
    from mpidl.nn.torch.convert.conversion import Conversion
    from mpidl.nn.torch.convert.weights import ConvertedWeights

    title = type(module).__name__
    whole, arguments = _inputs(model.input_shape if shape is None else shape)
    conversion = Conversion(module, whole, title, arguments=arguments, check=False)
    sources = conversion.make().sources(whole)
    names = [*model.parameters.slots, *model.parameters.state_slots]
    if set(names) != set(sources):
        raise ConfigError(
            "the model has other parameters than this module",
            where=title,
            remedy="give the module that the model was made of",
        )
    return ConvertedWeights(module, conversion.arguments, sources).state_dict(model)
