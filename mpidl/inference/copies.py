"""Copies a loaded model, also into another process.

Kernels, workspaces and views of the flat buffer cannot be pickled, so a copy builds the model again
and fills it. That makes no MPI call, which a forked or spawned worker must not do.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

import numpy as np
from msgspec.structs import replace

from mpidl.assembly.handbuilt.layers import describe_network
from mpidl.assembly.python_state import load_python_state, python_state_of
from mpidl.backend import Ops, create_ops
from mpidl.backend.contract.int8 import Int8Weights
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.usercode.stored_models import using_stored
from mpidl.checkpoint import Meta
from mpidl.errors import ConfigError
from mpidl.inference.loaded import LoadedRun
from mpidl.inference.quantization import quantized
from mpidl.optim import RunState

if TYPE_CHECKING:
    from mpidl.backend.cupy_ops import CupyOps
    from mpidl.backend.tensors.ops import TorchOps

# The attributes of a `LoadedRun` that a copy creates again
_REBUILT = frozenset(
    {"ops", "scoring_ops", "config", "task", "model", "inputs", "own_inputs", "through"}
    | {"runner", "pretrained", "processor"}
)


@dataclass(frozen=True)
class BackendRecipe:
    """The arguments for a new backend of the same kind. Each backend has its own workspaces."""

    name: str
    device: int = 0
    threads: int | None = 1
    use_c: bool = True
    tf32: bool = False

    @staticmethod
    def of(ops: Ops) -> BackendRecipe:
        """Describe a backend."""
        if isinstance(ops, NumpyOps):
            threads = ops._settings[0] if ops._settings else None
            return BackendRecipe("numpy", threads=threads, use_c=ops.has_c_kernels)
        if ops.name == "cupy":
            gpu = cast("CupyOps", ops)
            return BackendRecipe("cupy", gpu.device, tf32=gpu.tf32)
        device = cast("TorchOps", ops).device
        return BackendRecipe("torch-cpu" if device.type == "cpu" else "torch", device.index or 0)

    def create(self) -> Ops:
        """Create the backend in this process."""
        if self.name == "numpy":
            return NumpyOps(self.threads, use_c=self.use_c)
        return create_ops(self.name, self.device, tf32=self.tf32)


@dataclass(frozen=True)
class RunCopy:
    """The current state of a `LoadedRun`, in host memory.

    Attributes:
        meta: The checkpoint's metadata, with the current layers of a hand-built model.
        arrays: The parameters and running statistics by name.
    """

    attributes: dict[str, object]
    backend: BackendRecipe
    meta: Meta
    arrays: dict[str, np.ndarray]
    int8: dict[str, Int8Weights]
    python_state: RunState

    @staticmethod
    def of(run: LoadedRun) -> RunCopy:
        """Copy the state of a run, whose lock the caller holds."""
        run.placement.check_rebuilding("be copied")
        attributes = {name: value for name, value in vars(run).items() if name not in _REBUILT}
        parameters = run.model.parameters
        arrays = {
            name: np.array(run.ops.to_host(parameters.value(name)))
            for name in (*parameters.slots, *parameters.state_slots)
        }
        return RunCopy(
            attributes,
            BackendRecipe.of(run.ops),
            _with_current_layers(run),
            arrays,
            quantized.find_int8_weights(run.model),
            python_state_of(run.model),
        )

    def restore(self) -> LoadedRun:
        """Build an independent model with this state."""
        run = LoadedRun.__new__(LoadedRun)
        vars(run).update(self.attributes)
        run.ops = run.scoring_ops = self.backend.create()
        with using_stored(self.meta.pretrained):
            run.build(self.meta, run.absolute_path, announce=False)
        for name, array in self.arrays.items():
            run.model.parameters.assign(name, array)
        load_python_state(run.model, self.python_state)
        if self.meta.quantized is not None:
            quantized.use_int8_weights(run.model, self.int8, self.meta.quantized)
        return run


def _with_current_layers(run: LoadedRun) -> Meta:
    saved = run.meta.network
    if saved is None or not run.meta.is_hand_built or run.meta.quantized is not None:
        return run.meta
    network = describe_network(run.model)
    if network.problem:
        what = f"the model cannot be copied: {network.problem}"
        raise ConfigError(what, remedy="load the file again, and repeat your changes there")
    sources = {layer.class_name: layer.code for layer in saved.layers}
    layers = tuple(replace(layer, code=sources.get(layer.class_name)) for layer in network.layers)
    return replace(run.meta, network=replace(network, layers=layers))
