"""Copies the state of a user's PyTorch module into a rebuilt model, and compares their outputs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from mpidl.adapter.device import PROCESSORS
from mpidl.adapter.lightning.adapter import attach_trainer
from mpidl.adapter.lightning.classes import is_lightning
from mpidl.adapter.tensors import find_aliases, tensor_to_numpy, to_channels_last
from mpidl.adapter.verify.attributes import find_differences, list_causes, sandbox, take_snapshot
from mpidl.adapter.verify.compare import Batch, Function, Probe, find_mismatch, relative_error
from mpidl.base.patches import private
from mpidl.errors import CheckpointError, ConfigError
from mpidl.models.weights.formats import Tensors
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.models.weights.safetensors import load_module_tensors
from mpidl.nn import Model

Call = Callable[[Any, Batch], Any]  # runs a module on a batch
CONSTRUCT = (
    "write a function that constructs exactly this module, with its arguments and hooks, and "
    "pass it as model="
)


@contextmanager
def as_reference(module: Any) -> Iterator[Any]:
    """Yield the module in a sandbox and in evaluation mode, with 16-bit floats cast to float32."""
    with sandbox(module) as reference:
        if is_lightning(reference):
            attach_trainer(reference)
        if any(p.dtype in (torch.float16, torch.bfloat16) for p in reference.parameters()):
            reference.float()
        yield reference.eval()


def as_input(array: Any, module: Any) -> Any:
    """Copy an array to a tensor; cast floats to the dtype of the module's parameters."""
    tensor = torch.tensor(array)
    dtypes = [parameter.dtype.to_real() for parameter in module.parameters()]
    dtypes = [dtype for dtype in dtypes if dtype.is_floating_point] or [torch.float32]
    is_foreign = tensor.is_floating_point() and tensor.dtype not in dtypes
    return tensor.to(dtypes[0]) if is_foreign else tensor


class RebuiltModule:
    """Copies the state of a user's module into a reconstruction of it, and compares the two.

    Args:
        reference: The original module, within `as_reference`.
        probes: Batches of real samples.
        where: Name of the function that the user called, for messages.
    """

    def __init__(
        self, model: Model, reference: Any, call: Call, probes: Sequence[Probe], where: str
    ) -> None:
        self._model, self._reference = model, reference
        self._call, self._probes, self._where = call, probes, where

    def fill(self) -> tuple[Tensors, bytes]:
        """Load the original module's state into the rebuilt model.

        Returns:
            The original module's tensors, and its serialized non-tensor state.

        Raises:
            CheckpointError: The original and the rebuilt module have different tensors.
        """
        reference, source = self._reference, find_module_source(self._model)
        if any(map(is_lazy, chain(reference.parameters(), reference.buffers()))):
            self._run(reference, self._probes[0].batch)
        state = reference.state_dict()
        names = [name for name in find_aliases(reference) if state[name].layout == torch.strided]
        tensors = {name: np.array(tensor_to_numpy(state[name]), order="C") for name in names}
        is_converted = source is not self._model.layers[0]
        python_state = b"" if is_converted else _export_state(source, reference)
        try:
            load_module_tensors(self._model, tensors, python_state, self._where)
        except CheckpointError as error:
            what = f"the original's weights do not fit the rebuilt module: {error.what}"
            remedy = error.remedy if error.setting else CONSTRUCT
            raise CheckpointError(
                what, where=self._where, setting=error.setting, remedy=remedy
            ) from None
        return tensors, python_state

    def verify(self, forward: Function | None, *, training: bool) -> str:
        """Check that the rebuilt model gives the original module's outputs. Modifies the model.

        Args:
            forward: Runs the model on a batch; None if a custom step calls the module itself.
            training: Also compare the modules in training mode.

        Returns:
            A warning about differences that do not show in the outputs; empty if there are none.

        Raises:
            ConfigError: The outputs differ; the message names what else differs.
        """
        original = partial(self._run, self._reference)
        with sandbox(refresh_module(self._model)) as rebuilt:
            causes = find_differences(take_snapshot(self._reference), take_snapshot(rebuilt))
            with sandbox(self._reference):
                for mode in (False, True) if training else (False,):
                    self._reference.train(mode)
                    result = partial(self._run, rebuilt.train(mode))
                    if mismatch := find_mismatch(original, result, self._probes):
                        raise self._error(mismatch + (" in training mode" * mode), causes)
        if (
            forward is not None
            and self._is_deterministic()
            and (mismatch := find_mismatch(original, forward, self._probes))
        ):
            raise self._error(mismatch, causes)
        if not causes:
            return ""
        return (
            f"{self._where}: the rebuilt module has the same outputs on your samples, but differs "
            f"in {list_causes(causes)}; if that matters, {CONSTRUCT}"
        )

    def _run(self, module: Any, batch: Batch, seed: int = 0) -> Any:
        with PROCESSORS.seeded(seed), torch.enable_grad():  # forward may differentiate
            return tensor_to_numpy(to_channels_last(self._call(module, batch)))

    def _is_deterministic(self) -> bool:
        with sandbox(self._reference) as module:
            first, second = (self._run(module, self._probes[0].batch, seed) for seed in (0, 1))
        return not relative_error(first, second)

    def _error(self, mismatch: str, causes: list[str]) -> ConfigError:
        remedy = CONSTRUCT
        cause = f"it differs in {list_causes(causes)}"
        if not causes:
            cause = "the module depends on something outside itself, or on the dtype of its inputs"
            remedy = (
                "keep what forward uses in buffers or attributes, not in global variables, and "
                "convert the inputs in forward"
            )
        elif any("hook" in cause for cause in causes):
            remedy = f"remove the hook, or {remedy}"
        return ConfigError(
            f"the rebuilt module {mismatch}: {cause}", where=self._where, remedy=remedy
        )


def _export_state(layer: Any, reference: Any) -> bytes:
    """Serialize the module's non-tensor attributes, and any buffers that `layer` cannot hold."""
    slots = dict(layer.module.named_buffers(remove_duplicate=False))
    with sandbox(reference) as module:
        for name, buffer in list(module.named_buffers(remove_duplicate=False)):
            if name not in slots or slots[name].shape != buffer.shape:
                path, _, key = name.rpartition(".")
                private.non_persistent_names(module.get_submodule(path)).add(key)
        return bytes(layer.export_state(module).data)
