"""Model metadata in the formats of the Open Inference Protocol and of Triton's model config."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from mpidl.serving.models.repository import Version
from mpidl.serving.protocol.tensors import TensorSpec

PLATFORM = "mpidl"


def _describe_tensor(spec: TensorSpec, version: Version) -> dict[str, Any]:
    shape = spec.full_shape(version.settings.max_batch_size)
    return {"name": spec.name, "datatype": spec.datatype, "shape": shape}


def describe_metadata(version: Version, numbers: Sequence[str]) -> dict[str, Any]:
    """Return a model's metadata. `numbers` lists all its served versions."""
    return {
        "name": version.model,
        "versions": list(numbers),
        "platform": PLATFORM,
        "inputs": [_describe_tensor(spec, version) for spec in version.about.inputs],
        "outputs": [_describe_tensor(spec, version) for spec in version.about.outputs],
        **describe_schema(version),
    }


def describe_schema(version: Version) -> dict[str, Any]:
    """Return the model's table "columns", their order, and its "classes", if it has them."""
    schema: dict[str, Any] = {}
    if version.table is not None:
        schema["columns"] = version.table.describe()
    if version.classes:
        schema["classes"] = list(version.classes)
    return schema | version.column_order


def schema_as_strings(version: Version) -> dict[str, str]:
    """Return the model's columns and classes as JSON strings, for protobuf string fields."""
    schema = describe_schema(version)
    return {key: msgspec.json.encode(value).decode() for key, value in schema.items()}


def _config_tensor(spec: TensorSpec) -> dict[str, Any]:
    datatype = "TYPE_STRING" if spec.datatype == "BYTES" else f"TYPE_{spec.datatype}"
    return {"name": spec.name, "data_type": datatype, "dims": list(spec.shape)}


def _config_parameters(version: Version) -> dict[str, dict[str, str]]:
    about, weight = version.about, version.settings.weight
    parameters = {"task": about.task, "checkpoint": about.file, "weight": f"{weight:g}"}
    if version.coder is not None:
        parameters["generate"] = "true"
    if about.spec:
        parameters["spec"] = about.spec
    if about.step_spec:
        parameters["step_spec"] = about.step_spec
    if about.is_module:
        parameters["tensors"] = about.origin
    parameters |= schema_as_strings(version)
    return {key: {"string_value": value} for key, value in parameters.items()}


def describe_config(version: Version) -> dict[str, Any]:
    """Return a model's configuration in Triton's format."""
    settings, about = version.settings, version.about
    policies: dict[str, dict[str, Any]] = {
        "latest": {"latest": {"num_versions": settings.num_versions}},
        "all": {"all": {}},
        "specific": {"specific": {"versions": list(settings.specific)}},
    }
    config = {
        "name": version.model,
        "platform": PLATFORM,
        "backend": PLATFORM,
        "version_policy": policies[settings.version_policy],
        "max_batch_size": settings.max_batch_size,
        "input": [_config_tensor(spec) for spec in about.inputs],
        "output": [_config_tensor(spec) for spec in about.outputs],
        "dynamic_batching": {
            # A full batch starts at once too, and coffea requires an entry.
            "preferred_batch_size": list(
                settings.preferred_batch_size or [settings.max_batch_size]
            ),
            "max_queue_delay_microseconds": settings.max_queue_delay_microseconds,
            "priority_levels": settings.priority_levels,
            "default_priority_level": settings.default_priority_level,
            "default_queue_policy": {
                "timeout_action": settings.timeout_action,
                "default_timeout_microseconds": settings.default_timeout_microseconds,
                "allow_timeout_override": settings.allow_timeout_override,
                "max_queue_size": settings.max_queue_size,
            },
        },
        "instance_group": [
            {
                "name": f"{version.model}_0",
                "kind": "KIND_CPU",
                "count": sum(worker.alive for worker in version.workload.workers),
            }
        ],
        "parameters": _config_parameters(version),
    }
    if not settings.max_batch_size:
        del config["dynamic_batching"]
    return config
