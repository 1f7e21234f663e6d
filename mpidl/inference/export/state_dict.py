"""Collects the `state_dict` of a trained PyTorch module for a safetensors file."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import notice
from mpidl.models.weights.module import refresh_module
from mpidl.nn import Model
from mpidl.nn.torch.state_dict import find_aliases, to_numpy
from mpidl.nn.verify.attributes import list_causes


def collect_state_dict(model: Model) -> dict[str, NDArray[Any]]:
    """Return the tensors of the module's `state_dict`, with a tied tensor under each name.

    Warns about what a safetensors file cannot hold.
    """
    module = refresh_module(model)
    state, names = module.state_dict(), find_aliases(module)
    tensors = {name: np.array(to_numpy(state[name].to_dense()), order="C") for name in names}
    if omitted := [name for name in state if name not in names and name != "_metadata"]:
        notice(
            f"safetensors holds only tensors, so the file omits {list_causes(omitted)}; load it "
            "with strict=False, or take the module from mpidl.load(RUN).module",
            "warning",
        )
    if wide := [name for name, tensor in tensors.items() if tensor.dtype == np.complex128]:
        notice(f"safetensors has no complex128: {list_causes(wide)} stored as complex64", "warning")
    return tensors | {name: tensors[name].astype(np.complex64) for name in wide}
