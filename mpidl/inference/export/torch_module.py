"""Converts a PyTorch module to ONNX with PyTorch's tracing exporter."""

from __future__ import annotations

import io
import warnings
from typing import Any

import numpy as np
import torch

from mpidl.adapter.module import TorchModule
from mpidl.adapter.tensors import channels_second, to_channels_last
from mpidl.adapter.verify import watch
from mpidl.adapter.verify.attributes import list_causes, sandbox
from mpidl.base.patches.lookup import require_torch, torch_at_least
from mpidl.base.patches.replace import ONNX_LOG
from mpidl.base.usercode.code import explain
from mpidl.errors import ConfigError
from mpidl.inference.export.completeness import refuse_incomplete
from mpidl.inference.export.graph import ACTIVITY, BATCH, OPSET, OnnxGraph, Shape, Value
from mpidl.nn.fields import FieldBatch
from mpidl.nn.module_interface import HostBatch

SAMPLES = 2
TRACING = (
    {"dynamo": False} if torch_at_least("2.5") else {}
)  # the newer exporter needs more packages
FALLBACK = "or export the weights to a .safetensors file"
TENSOR_CODE = (
    "use tensor operations instead (torch.where for a branch, x.size(0) for len(x), torch.rand for "
    f"random numbers); {FALLBACK}"
)


class _ChannelsLast(torch.nn.Module):  # type: ignore[misc]
    """Wraps a module so that its inputs and outputs are channels-last.

    Attributes:
        findings: Where the traced forward pass read tensor values or branched on them.
    """

    def __init__(self, module: Any, arguments: Any) -> None:
        super().__init__()
        self.module = module
        self.arguments = arguments
        self.findings = watch.Findings()
        self.dtype = torch.float32

    def choose_precision(self, x: Any) -> None:
        """Convert a float64 module to float32 if possible: runtimes have few float64 kernels."""
        try:
            with sandbox(self):
                self.float().run(x)
        except RuntimeError:
            self.dtype = torch.float64
        else:
            self.float()

    def state_dict(self, *args: Any, **options: Any) -> dict[str, Any]:
        """Return the `state_dict` without extra state and non-tensor entries, for the exporter."""
        state: dict[str, Any] = super().state_dict(*args, **options)
        for name, value in list(state.items()):  # in place: a parent module ignores the result
            if not isinstance(value, torch.Tensor) or name.endswith("_extra_state"):
                del state[name]
        return state

    def run(self, x: Any) -> Any:
        """Return the outputs for a tuple of inputs; both have their channels last."""
        if fields := self.arguments.fields:
            inputs = self.arguments.convert(dict(zip(fields, x, strict=True)), self.dtype)
        else:
            inputs = channels_second(x[0]).to(self.dtype) if x[0].is_floating_point() else x[0]
        return to_channels_last(self.arguments.call(self.module, inputs)).float()

    def forward(self, *x: Any) -> Any:
        """Run the module, and record any data-dependent control flow.

        Only the traced pass is examined, because libraries skip their checks of tensor values while
        they are traced. A normal forward pass would report those checks too.
        """
        with watch.ForwardWatch(x) as watcher:
            self.findings = watcher.findings
            return self.run(x)


def convert_module(graph: OnnxGraph, layer: TorchModule, x: Value) -> Value:
    """Trace a PyTorch module and inline its operators into the graph.

    Raises:
        ConfigError: PyTorch cannot export the module, or it has data-dependent control flow.
        PlatformError: PyTorch is older than 2.4, and so lacks the operator set.
    """
    require_torch("2.4", "exporting a module to ONNX")
    try:
        program, findings = _trace(layer, x.shape, graph.examples)
    except Exception as error:
        raise ConfigError(
            f"PyTorch cannot export the module: {explain(error)[:400]}",
            where=ACTIVITY,
            remedy="use operations that ONNX has, save the whole model with torch.export "
            f"(docs/reference/export.md), {FALLBACK}",
        ) from error
    if decision := findings.describe_decision():
        raise ConfigError(
            "an ONNX model would keep the outcome of one traced forward pass for all inputs: "
            f"{decision}",
            where=ACTIVITY,
            remedy=TENSOR_CODE,
        )
    if findings.value_reads:
        line = findings.value_reads[0]
        what = f"the ONNX model has a constant for the input values that {line} reads"
        refuse_incomplete(what, TENSOR_CODE)
    if findings.changed:
        what = f"the ONNX model does not update {list_causes(findings.changed)}"
        refuse_incomplete(what, f"change state only if self.training is set, {FALLBACK}")
    # A model whose integer inputs are stored with a normalization truncates the normalized values.
    pairs = zip(x.fields or [x.name], _input_dtypes(layer), strict=True)
    inputs = [graph.cast(name, dtype) if x.fields else name for name, dtype in pairs]
    return Value(graph.include(program, inputs), layer.output_shape(x.shape))


def explain_mismatch(layer: Any, shape: Shape, examples: HostBatch | None) -> tuple[str, str]:
    """Return the likely cause of an ONNX model's wrong outputs, if there is one, and a remedy."""
    _, findings = _trace(layer, shape, examples)
    if lines := [*findings.value_reads, *findings.lengths]:
        return f"a number that {lines[0]} computes in Python has become a constant", TENSOR_CODE
    if findings.changed:
        cause = f"forward changes {list_causes(findings.changed)}"
        return cause, f"change state only if self.training is set, {FALLBACK}"
    return "", TENSOR_CODE


def _input_dtypes(layer: TorchModule) -> list[str]:
    """Return the dtype of each input of the module's ONNX model."""
    flags = [name in layer.field_dtypes for name in layer.field_shapes] or [layer.takes_ids]
    return ["int64" if is_integer else "float32" for is_integer in flags]


def _make_batch(
    layer: TorchModule, shape: Shape, samples: int, examples: HostBatch | None
) -> tuple[torch.Tensor, ...]:
    """Return a batch of the examples, or else of zeros."""
    arrays: list[Any]
    if examples is None:
        arrays = [np.zeros((1, *size)) for size in layer.field_shapes.values() or [shape]]
    elif isinstance(examples, FieldBatch):
        arrays = [examples.arrays[name] for name in layer.field_shapes]
    else:
        arrays = [examples]
    rows = np.arange(samples) % len(arrays[0])
    pairs = zip(arrays, _input_dtypes(layer), strict=True)
    return tuple(torch.from_numpy(array[rows].astype(dtype)) for array, dtype in pairs)


def _trace(
    layer: TorchModule, shape: Shape, examples: HostBatch | None
) -> tuple[bytes, watch.Findings]:
    """Return a module's serialized ONNX model, and what tracing could not capture."""
    layer.refresh()
    file = io.BytesIO()
    with sandbox(layer.module) as module, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        wrapper = _ChannelsLast(module, layer.arguments).eval()
        x = _make_batch(layer, shape, watch.BATCH, examples)
        names = [f"x{index}" for index in range(len(x))]
        if any(parameter.dtype == torch.float64 for parameter in module.parameters()):
            wrapper.choose_precision(x)
        # After an error the exporter logs its whole graph, whatever `verbose` is.
        with torch.no_grad(), ONNX_LOG.replaced(lambda *parts: None):
            torch.onnx.export(
                wrapper,
                _make_batch(layer, shape, SAMPLES, examples),
                file,
                opset_version=OPSET,
                input_names=names,
                output_names=["y"],
                dynamic_axes={name: {0: BATCH} for name in (*names, "y")},
                **TRACING,
            )
        wrapper.run(x)  # fills caches, which are not state
        findings = watch.watch_pass(module, wrapper.run, x)
    findings.value_branches = wrapper.findings.value_branches
    findings.value_reads = wrapper.findings.value_reads
    return file.getvalue(), findings
