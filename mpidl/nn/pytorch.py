"""Conversion between PyTorch modules and models that run on mpidl's kernels."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from mpidl.backend import Ops, create_ops
from mpidl.base.extras import load_extra
from mpidl.errors import ConfigError
from mpidl.nn.model import Model


def from_torch(
    module: Any,
    shape: Sequence[int] | Mapping[str, Sequence[int]],
    ops: Ops | None = None,
    *,
    synchronized: bool = True,
    samples: Any = None,
) -> Model:
    """Convert a PyTorch module, with its weights, to an equivalent model of mpidl's layers.

    Outputs and gradients are first verified against the module at several batch sizes. These
    operations are recognized in any spelling, as are hand-written attention and activations:

    - addition, multiplication, `cat`, `matmul`, slicing, `flip`, `roll`, `pad`, reshaping,
      constants and buffers
    - `relu`, `relu6`, `leaky_relu`, `gelu`, `silu`, `tanh`, `sigmoid`, `softmax`, `hardswish`,
      `hardsigmoid`, `hardtanh` and `clamp`
    - `linear`, `embedding`, `layer_norm`, `rms_norm`, `batch_norm` and `group_norm`
    - `conv1d` to `conv3d`, `conv_transpose2d`, max and average pooling, and `interpolate`
    - `scaled_dot_product_attention`, causal or with a constant mask, and `MultiheadAttention` with
      `batch_first=True` and `need_weights=False`
    - `lstm` and `gru`, also bidirectional
    - `dropout`, `dropout2d` and stochastic depth

    The module must not use hooks, an `autograd.Function`, `no_grad`, or normalization layers
    without weights. Its weights must not be computed or shared, except between an embedding and the
    output layer. Wrap a transformers model in a module that returns its logits.

    The model computes in float64 if all parameters of the module are float64, and otherwise in
    float32. Frozen weights stay frozen, and unused parameters are omitted. After
    `mpidl.save_model`, `mpidl export` writes a dense network as C source.

    Args:
        module: A `torch.nn.Module` with one output; it is not changed.
        shape: Shape of an input sample, channels last: (28, 28, 1) for images. For several inputs,
            a mapping from argument name to shape; the model then takes rows in which the flattened
            inputs are concatenated.
        ops: The backend. Defaults to the first GPU if there is one, otherwise the CPU.
        synchronized: Use synchronized batch norm, with statistics over all ranks.
        samples: Real samples for the verification, (n, *shape), or a dictionary of such arrays.
            Random inputs of several scales are always tested too.

    Raises:
        ConfigError: An operation is not supported, the computation depends on Python control flow
            or state, or the results differ. The message names the operation, attribute or line.

    Example:
        >>> import torch
        >>> module = torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.ReLU())
        >>> from_torch(module, (4,)).output_shape
        (2,)
    """
    load_extra("torch", "from_torch")
    from mpidl.adapter.convert.model import convert_with_weights

    whole, arguments = _inputs(shape)
    rows = None if samples is None else _pack_samples(samples, shape)
    ops = create_ops() if ops is None else ops
    return convert_with_weights(
        module, whole, ops, arguments, synchronized=synchronized, samples=rows
    )


def _pack_samples(samples: Any, shape: Sequence[int] | Mapping[str, Sequence[int]]) -> Any:
    """Return samples as one array, in the layout that the converted model takes."""
    from mpidl.adapter.tensors import tensor_to_numpy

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
    """Return the shape of a sample with all inputs concatenated, and how the module takes them."""
    from mpidl.adapter.tensors import Arguments

    if not isinstance(shape, Mapping):
        return tuple(shape), Arguments()
    fields = {name: tuple(size) for name, size in shape.items()}
    return (sum(map(math.prod, fields.values())),), Arguments(fields, tuple(fields))


def to_torch(
    model: Model, module: Any, shape: Mapping[str, Sequence[int]] | None = None
) -> dict[str, Any]:
    """Return the weights of a converted model as a `state_dict` of the PyTorch module.

    Args:
        model: The result of `from_torch` for this module, or for one with the same operations.
        module: The module; it is not changed.
        shape: For several inputs, the shapes that were passed to `from_torch`.

    Returns:
        A `state_dict` for `module.load_state_dict`.

    Raises:
        ConfigError: The parameters of the model do not match the module.
    """
    load_extra("torch", "to_torch")
    from mpidl.adapter.convert.conversion import Conversion
    from mpidl.adapter.convert.weights import ConvertedWeights

    title = type(module).__name__
    whole, arguments = _inputs(model.input_shape if shape is None else shape)
    conversion = Conversion(module, whole, title, arguments=arguments, check=False, strict=False)
    sources = conversion.make().sources(whole)
    names = [*model.parameters.slots, *model.parameters.state_slots]
    if set(names) != set(sources):
        raise ConfigError(
            "the parameters of the model do not match this module",
            where=title,
            remedy="pass the module from which the model was converted",
        )
    return ConvertedWeights(module, conversion.arguments, sources).state_dict(model)
