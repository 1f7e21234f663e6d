"""The attributes of PaddlePaddle that mpidl replaces, and the private names that it uses."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from mpidl.base.patches.replace import AttributePatch

if TYPE_CHECKING:
    from paddle import Tensor
    from paddle.nn import Layer
    from paddle.optimizer import Optimizer

DATA_PARALLEL = AttributePatch("paddle.DataParallel", "average gradients over the MPI ranks")
INIT_PARALLEL_ENV = AttributePatch("paddle.distributed.init_parallel_env", "keep the MPI ranks")
RUN_BACKWARD = AttributePatch("paddle.base.core.eager.run_backward", "follow backward passes")


def call_after_accumulation(parameter: Tensor, hook: Callable[[], None]) -> None:
    """Call `hook` whenever a backward pass has added to the gradient of `parameter`."""
    parameter._register_backward_hook(hook)


def optimized_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters in all groups of an optimizer."""
    parameters: list[Tensor] = []
    for entry in optimizer._parameter_list or ():
        parameters += entry["params"] if isinstance(entry, dict) else [entry]
    return parameters


def persistent_tensors(layer: Layer) -> dict[str, Tensor]:
    """Return a layer's parameters and persistable buffers, whatever its `state_dict` returns."""
    return dict(layer._obtain_parameters_buffers())


def reset_cached_rank() -> bool:
    """Make `paddle.distributed.get_rank` read the environment; return whether it had before."""
    parallel: Any = import_module("paddle.distributed.parallel")
    was_cached = parallel._global_parallel_env is not None
    parallel._global_parallel_env = None
    return was_cached
