"""Compares converted layers with their module on small batches, in float64."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional as F

from mpidl.adapter.convert.conversion import Conversion, make_model
from mpidl.adapter.convert.static import IN_PYTORCH
from mpidl.adapter.convert.weights import Sources
from mpidl.adapter.tensors import Arguments, to_array, to_tensor
from mpidl.adapter.verify.attributes import sandbox
from mpidl.adapter.verify.compare import (
    Batch,
    Probe,
    find_mismatch,
    random_probes,
    real_probes,
    relative_error,
)
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import logger
from mpidl.base.usercode.code import explain
from mpidl.errors import ConfigError
from mpidl.nn.layer import Shape
from mpidl.nn.layers.activation import Dropout
from mpidl.nn.layers.attention import SelfAttention
from mpidl.nn.layers.embedding import Embedding
from mpidl.nn.model import Model

TOLERANCE = 1e-6  # relative to the largest output; a wrong layer setting differs by more
FLOAT64_TOLERANCE = 1e-11  # a float64 module that exceeds it gets a warning
GRADIENT_TOLERANCE = 1e-4  # batch norm over few values amplifies rounding errors
GRADIENT_SAMPLES = 3
FLOAT32_EPS = torch.finfo(torch.float32).eps
DROPPING = (
    *(F.dropout, F.dropout1d, F.dropout2d, F.dropout3d),
    F.scaled_dot_product_attention,
)


class DropNothing(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Disables dropout and stochastic depth in PyTorch functions."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in DROPPING[:-1]:
            return args[0] if args else kwargs["input"]
        if func is torch.Tensor.bernoulli_:  # stochastic depth divides by the keep probability
            return args[0].fill_(args[1] if len(args) > 1 else kwargs["p"])
        if func is DROPPING[-1]:
            kwargs, args = {**kwargs, "dropout_p": 0.0}, args[:4] + args[5:6]
        return func(*args, **kwargs)


class _SinglePrecisionEps(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Makes RMS norm use its float32 default epsilon even when it runs in float64."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "__name__", "") == "rms_norm":
            eps = args[3] if len(args) > 3 else kwargs.get("eps")
            args, kwargs = args[:3], {**kwargs, "eps": FLOAT32_EPS if eps is None else eps}
        return func(*args, **kwargs)


def check_agreement(
    conversion: Conversion,
    module: Any,
    shape: Shape,
    title: str,
    samples: Any = None,
    *,
    random: bool = True,
) -> None:
    """Compare outputs in evaluation, and outputs, gradients and statistics in training.

    Args:
        module: The module; it is not changed.
        samples: Real inputs of the model, (n, *shape).
        random: Also try random inputs of several scales.

    Raises:
        ConfigError: The layers and the module differ.
    """
    converted, arguments = conversion.make(), conversion.arguments
    origins = converted.sources(shape)
    is_float64 = conversion.dtype == np.float64
    with sandbox(module) as reference, nullcontext() if is_float64 else _SinglePrecisionEps():
        _prepare_parameters(reference.double())
        model = make_model(converted, reference, shape, NumpyOps(), dtype=np.float64)
        model.runtime._disable_checks()
        real = real_probes(None if samples is None else {"x": _as_inputs(samples, model)})
        drawn = random_probes(partial(draw_inputs, model, arguments)) if random else []
        comparison = _Comparison(model, reference, arguments, origins)
        try:
            mismatch = comparison.evaluate([*real, *drawn], TOLERANCE)
            if is_float64 and not mismatch:
                _warn_if_inexact(comparison.evaluate([*real, *drawn], FLOAT64_TOLERANCE), title)
            for probe in (*real[:1], *drawn[:1]):
                mismatch = mismatch or comparison.train(probe)
        except Exception as error:
            raise ConfigError(
                f"the module cannot be compared with its conversion in float64: {explain(error)}",
                where=title,
                remedy=IN_PYTORCH,
            ) from error
        finally:
            # Converted layers are in reference cycles, which would keep the float64 parameters
            # and activations in memory until a full garbage collection, long into the training.
            for layer in list(model.walk()):
                vars(layer).clear()
    if mismatch:
        raise ConfigError(f"the converted model {mismatch}", where=title, remedy=IN_PYTORCH)


def _warn_if_inexact(mismatch: str, title: str) -> None:
    if mismatch:
        logger.warning(
            f"the conversion of the float64 module {title} {mismatch}\n  what to do: use PyTorch's "
            "activation functions instead of formulas with rounded constants, and avoid float32"
        )


def _prepare_parameters(module: Any) -> None:
    """Randomize zero-initialized parameters, which would mask errors in the branch they scale.

    Frozen parameters keep their values, which may have become constants, but get gradients.
    """
    with torch.no_grad():
        for parameter in module.parameters():
            if parameter.requires_grad and not parameter.any():
                parameter.normal_(std=0.1)
            if parameter.is_floating_point():
                parameter.requires_grad_()


def _as_inputs(samples: Any, model: Model) -> NDArray[Any]:
    return np.asarray(samples, np.int64 if model.takes_ids else np.float64)


def draw_inputs(
    model: Model, arguments: Any, generator: np.random.Generator, size: int, scale: float
) -> Batch:
    """Return a random batch for converted layers, with valid ids for their embeddings."""
    x = scale * generator.standard_normal((size, *model.input_shape))
    tables = [layer.rows for layer in model.walk() if isinstance(layer, Embedding)]
    ids = generator.integers(0, min(tables, default=1), x.shape)
    if model.takes_ids:
        return {"x": ids}
    for name in arguments.ids:
        columns = arguments.split(torch.arange(x[0].size)[None])[name].flatten().numpy()
        x[:, columns] = ids[:, columns]
    return {"x": x}


class _Comparison:
    """Runs converted layers and the original module on the same inputs, to find a mismatch."""

    def __init__(self, model: Model, module: Any, arguments: Arguments, origins: Sources) -> None:
        self._model, self._module = model, module
        self._arguments, self._origins = arguments, origins

    def _call_module(self, x: NDArray[Any]) -> Any:
        return self._arguments.call(self._module, to_tensor(x.copy()).contiguous())

    def evaluate(self, probes: list[Probe], tolerance: float) -> str:
        self._module.eval()
        with torch.no_grad():
            mismatch = find_mismatch(
                lambda batch: to_array(self._call_module(batch["x"])),
                lambda batch: self._model.forward(batch["x"].copy())[0],
                probes,
                tolerance,
            )
        return mismatch and f"{mismatch}, in evaluation"

    def train(self, probe: Probe) -> str:
        x = probe.batch["x"]
        if len(x) < GRADIENT_SAMPLES:  # batch norm needs several
            return ""
        self._module.train().zero_grad()
        with _nothing_dropped(self._model, self._module), torch.enable_grad():
            y, backward = self._model.forward(x.copy(), train=True)
            outputs = self._call_module(x)
            if (error := relative_error(y, to_array(outputs))) > TOLERANCE:
                return f"differs by {error:.1e} of the largest output on {probe.title}, in training"
            slope = np.random.default_rng(0).standard_normal(y.shape)
            if outputs.requires_grad:  # else there is nothing to train
                outputs.backward(to_tensor(slope))
            backward(slope, None)
        del outputs, slope  # they can be larger than the parameters
        flat = self._model.parameters
        parameters = self._module.named_parameters(remove_duplicate=False)
        gradients = {name: parameter.grad for name, parameter in parameters}
        buffers = dict(self._module.named_buffers(remove_duplicate=False))
        statistics = {name: flat.value(name) for name in flat.state_slots}
        return self._compare("value after a step", statistics, buffers) or self._compare(
            "gradient", {name: flat.gradient(name) for name in flat.slots}, gradients
        )

    def _compare(self, quantity: str, actual: dict[str, Any], expected: dict[str, Any]) -> str:
        names = [tensor.name for name in actual for tensor in self._origins[name].tensors]
        scale = max((float(expected[name].abs().max()) for name in names), default=1.0)
        for converted, value in actual.items():
            for name, part in self._origins[converted].to_module(np.asarray(value)).items():
                error = relative_error(part, expected[name].detach().numpy(), scale)
                if error > GRADIENT_TOLERANCE:
                    return f"differs in the {quantity} of {name}, by {error:.1e} of the largest"
        return ""


@contextmanager
def _nothing_dropped(ours: Model, theirs: Any) -> Iterator[None]:
    """Disable dropout in both models, because their random masks differ."""
    dropouts: list[Any] = [
        part for part in ours.walk() if isinstance(part, (Dropout, SelfAttention))
    ]
    rates = [layer.rate for layer in dropouts]
    for layer in dropouts:
        layer.rate = 0.0
    for part in theirs.modules():
        if isinstance(part, torch.nn.RNNBase):
            part.dropout = 0.0
    with DropNothing():
        yield
    for layer, rate in zip(dropouts, rates, strict=True):
        layer.rate = rate
