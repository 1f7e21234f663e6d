"""Runs an exported ONNX model and compares its outputs with the original model's outputs."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

import numpy as np

from mpidl.adapter.verify.compare import (
    FLOAT32_TOLERANCE,
    Batch,
    find_mismatch,
)
from mpidl.assembly.inputs import Inputs
from mpidl.assembly.samples import to_layer_inputs
from mpidl.base.extras import PIP_INSTALL, load_extra
from mpidl.base.log import logger
from mpidl.base.usercode.code import explain
from mpidl.data.schema.field import Arrays
from mpidl.errors import ConfigError
from mpidl.inference.export.graph import ACTIVITY
from mpidl.inference.export.probes import list_probes
from mpidl.inference.export.tasks import RAW, input_name
from mpidl.models.weights.module import find_module_source
from mpidl.nn import Embedding, Model
from mpidl.nn.frozen import TORCH
from mpidl.nn.module_interface import HostBatch
from mpidl.task import Task
from mpidl.task.rollout import Rollout

HALF_TOLERANCE = 5e-2  # for a model that computes in 16 bits; the ONNX model uses float32
FALLBACK = "export the weights to a .safetensors file"


def verify_program(
    program: Any, model: Model, task: Task, dtypes: Mapping[str, str], samples: Batch | None
) -> None:
    """Compare an ONNX model with the original model, on real and on generated samples.

    Args:
        program: An `onnx.ModelProto`.
        dtypes: Dtype of each input, by name of the field.
        samples: Real samples by field name, unnormalized as in the dataset; or None.

    Raises:
        ConfigError: The ONNX model cannot be run, or its outputs differ.
    """
    probes = list_probes(task, dtypes, samples, _count_ids(model))
    run, runtime = _open_runtime(program, task)
    tolerance = HALF_TOLERANCE if computes_in_16_bits(model) else FLOAT32_TOLERANCE
    if _is_random(program):
        tolerance = np.inf
        logger.warning("the model draws random numbers in evaluation: only shapes are compared")
    try:
        mismatch = find_mismatch(partial(run_network, Inputs(task, model)), run, probes, tolerance)
    except Exception as error:
        raise ConfigError(
            f"the ONNX model cannot be verified, because the model fails: {explain(error)}",
            where=ACTIVITY,
            option="--samples",
            remedy="give inputs that the model accepts: --samples DATA",
        ) from error
    if mismatch:
        examples = choose_examples(model, task, dtypes, samples)
        raise _mismatch_error(f"the ONNX model {mismatch} in {runtime}", model, runtime, examples)


def choose_examples(
    model: Model, task: Task, dtypes: Mapping[str, str], samples: Batch | None
) -> HostBatch | None:
    """Return real inputs for tracing a module that fails on made-up ones; None for other models.

    Raises:
        ConfigError: There are no such samples.
    """
    if not task.spec.needs_samples:
        return None
    batch = list_probes(task, dtypes, samples)[0].batch
    return to_layer_inputs(_impute(Inputs(task, model), batch), task, model)


def _mismatch_error(
    what: str, model: Model, runtime: str, examples: HostBatch | None
) -> ConfigError:
    cause, remedy = "", FALLBACK
    if model.layers[0].kind == TORCH:
        from mpidl.inference.export.torch_module import explain_mismatch

        cause, remedy = explain_mismatch(model.layers[0], model.input_shape, examples)
    if runtime != "onnxruntime" and not cause:
        remedy = f"{PIP_INSTALL} onnxruntime, which implements more of ONNX; or {remedy}"
    return ConfigError(f"{what}: {cause}" if cause else what, where=ACTIVITY, remedy=remedy)


def _is_random(program: Any) -> bool:
    """Return whether the ONNX graph contains an operator with random output.

    A Dropout node counts only if it has the third input, `training_mode`.
    """
    return any(
        node.op_type.startswith(("Random", "Bernoulli", "Multinomial"))
        or (node.op_type == "Dropout" and len(node.input) > 2)
        for node in program.graph.node
    )


def computes_in_16_bits(model: Model) -> bool:
    return model.parameters.compute_dtype.itemsize < 4 or model.runtime.precision.endswith("16")


def run_network(inputs: Inputs, batch: Batch) -> Any:
    """Return the normalized outputs of a model, with its skip path, for a probe."""
    model = inputs.task.with_skip(inputs.model)
    x = inputs.features(_impute(inputs, batch))
    if isinstance(inputs.task, Rollout):  # without the forcings of later steps
        x = inputs.ops.xp.ascontiguousarray(x[..., : inputs.task.input_shape[-1]])
    return inputs.ops.to_host(model.forward(x)[0])


def _impute(inputs: Inputs, batch: Batch) -> Arrays:
    arrays = dict(batch)
    for field in inputs.spec.features:
        if not (inputs.ids or field.is_integer):
            values = arrays[field.name]
            arrays[field.name] = field.impute(values.astype(np.result_type(values, np.float32)))
    return arrays


def _open_runtime(program: Any, task: Task) -> tuple[Any, str]:
    """Return a function that runs the ONNX model on a batch, and the name of the runtime."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # else it contacts its vendor
    try:
        import onnxruntime
    except ImportError:
        runtime = "onnx.reference"
        load = partial(load_extra(runtime, ACTIVITY).ReferenceEvaluator, program)
    else:
        runtime, options = "onnxruntime", onnxruntime.SessionOptions()
        options.log_severity_level = 4  # errors are raised anyway
        options.intra_op_num_threads = 1  # its own pool ignores the cores that a rank is bound to
        content, providers = program.SerializeToString(), ["CPUExecutionProvider"]
        load = partial(onnxruntime.InferenceSession, content, options, providers)
    session = cache(load)
    dims = {value.name: value.type.tensor_type.shape.dim for value in program.graph.input}

    def run(batch: Batch) -> Any:
        feed = {input_name(name, task): array for name, array in batch.items()}
        for name, array in feed.items():
            if array.ndim > 1:  # stored sequences and trajectories end with their targets
                feed[name] = np.ascontiguousarray(array[:, : dims[name][1].dim_value])
        return session().run([RAW], feed)[0]

    return run, runtime


def _count_ids(model: Model) -> int:
    """Return the smallest vocabulary size of the model's embeddings, or 0 if it takes no ids."""
    sizes = [layer.rows for layer in model.walk() if isinstance(layer, Embedding)]
    if not sizes and (source := find_module_source(model)) is not None:
        sizes = [getattr(layer, "num_embeddings", 0) for layer in source.module.modules()]
    return min(filter(None, sizes), default=2 if model.takes_ids else 0)
