"""The private names of PyTorch that mpidl uses, each with its purpose.

Functions and classes are PyTorch's own objects, and attribute readers are `operator.attrgetter`s,
so neither adds a Python call. A name that this PyTorch lacks raises an error when it is used.
Some supported versions lack `storage_use_count` or `swap_storage`, so a caller must first test
whether these are true.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from operator import attrgetter
from typing import Any

import torch

from mpidl.base.patches.lookup import MissingName, torch_at_least
from mpidl.base.patches.lookup import find_name as _find

_MODULE = torch.nn.Module()
_ZEROS = {
    dtype: torch.zeros((), dtype=dtype, device="cpu") for dtype in (torch.float16, torch.uint8)
}


def _reader(example: Any, name: str, purpose: str) -> Any:
    """Return a function that reads the attribute `name` of objects like `example`."""
    kind = example if isinstance(example, type) else type(example)
    is_present = hasattr(example, name)
    return attrgetter(name) if is_present else MissingName(f"{kind.__name__}.{name}", purpose)


# Tensors and storages
tensor_version = _reader(torch.Tensor, "_version", "detect in-place changes")
tensor_hooks = _reader(torch.Tensor, "_backward_hooks", "find gradient hooks")  # or None
is_view = _find("torch.Tensor._is_view", "tell views from tensors that own their memory")
sparse_indices = _find("torch.Tensor._indices", "read sparse tensors without coalescing them")
sparse_values = _find("torch.Tensor._values", "read sparse tensors without coalescing them")
storage_id = _find("torch._C._storage_id", "find tensors that share memory")
has_storage = _find("torch._C._has_storage", "skip tensors without memory")
storage_handle = _reader(torch.UntypedStorage, "_cdata", "count the views of a gradient")
storage_use_count = _find("torch._C._storage_Use_Count", "count the views of a gradient")
swap_storage = _find("torch.UntypedStorage._swap_data_ptr_", "move a gradient out of its buffer")
VERSION_ATTRIBUTE = "_version"

# Modules. The public iterators skip None and duplicates, are slower, and cannot be written to.
parameter_table = _reader(_MODULE, "_parameters", "list the parameters of a module")
buffer_table = _reader(_MODULE, "_buffers", "list and replace the buffers of a module")
submodule_table = _reader(_MODULE, "_modules", "list the submodules of a module")
non_persistent_names = _reader(_MODULE, "_non_persistent_buffers_set", "restore buffers")
forward_pre_hooks = _reader(_MODULE, "_forward_pre_hooks", "find weight norm and pruning")
BatchNormBase = _find("torch.nn.modules.batchnorm._BatchNorm", "recognize batch norm layers")
# Keys of `vars(module)`, for code that walks over a module's attributes
PARAMETERS_KEY, BUFFERS_KEY, SUBMODULES_KEY = "_parameters", "_buffers", "_modules"
COMPILED_CALL_KEY = "_compiled_call_impl"  # set by `Module.compile`
LAST_RATE_KEY = "_last_lr"  # in the `state_dict` of a learning rate scheduler
DRAWS_KEY = "_num_samples"  # of a `RandomSampler`; None for the length of its dataset
LOADER_ITERATOR_KEY = "_iterator"  # in which a DataLoader keeps its persistent workers
HOOK_KEYS = {
    "_forward_pre_hooks": "forward pre-hook",
    "_forward_hooks": "forward hook",
    "_backward_pre_hooks": "backward pre-hook",
    "_backward_hooks": "backward hook",
}
LAZY_AND_RNN_KEYS = ("_initialize_hook", "_load_hook", "_flat_weights", "_flat_weight_refs")
COMPOSABLE_PREFIX = "__composable_api_state_key"  # of FSDP2's bookkeeping; a random id follows


def uncompiled(module: Any) -> Any:
    """Return the module that `torch.compile` has wrapped, or `module` if it is no such wrapper."""
    return getattr(module, "_orig_mod", module)


def keywords_of_hooked_call() -> Any:
    """Return the keyword arguments of the module whose global forward pre-hook is the caller."""
    return sys._getframe(2).f_locals.get("kwargs")


def list_gradient_hooks(tensor: Any) -> list[Any]:
    """Return the functions that are called with a tensor's gradient, or after its accumulation."""
    tables = tensor._backward_hooks, tensor._post_accumulate_grad_hooks
    return [hook for table in tables if table for hook in table.values()]


def is_flat_shard(parameter: Any) -> bool:
    """Return whether FSDP1 has replaced a parameter by this rank's part of it."""
    return hasattr(parameter, "_fsdp_flattened") or hasattr(parameter, "_is_flat_param")


def pruned_name(hook: Any) -> str | None:
    """Return the name of the tensor that a pruning hook masks, or None for any other hook."""
    return getattr(hook, "_tensor_name", None)


def parametrization_name(step: Any) -> str:
    """Return the function of `torch.nn.utils.parametrizations` that has added a module, or ""."""
    names = {
        "_WeightNorm": "weight_norm",
        "_SpectralNorm": "spectral_norm",
        "_Orthogonal": "orthogonal",
    }
    return names.get(type(step).__name__, "")


# Operators and dispatch
TorchDispatchMode = _find("torch.utils._python_dispatch.TorchDispatchMode", "observe operators")
no_torch_function = _find("torch._C.DisableTorchFunction", "inspect sharded tensors")
no_subclass_function = _find("torch._C.DisableTorchFunctionSubclass", "inspect sharded tensors")
no_dispatch = _find("torch._C._DisableTorchDispatch", "copy sharded tensors")
cast_operator = _find("torch.ops.aten._to_copy.default", "recognize the casts of autocast")
tree_leaves = _find("torch.utils._pytree.tree_leaves", "find tensors in nested values")
register_script_operator = _find(
    "torch.jit._builtins._register_builtin", "keep `torch.save` usable in TorchScript"
)
tree_map = _find("torch.utils._pytree.tree_map", "replace tensors in nested values")
reduction_code = _find("torch.nn._reduction.get_enum", "read the reduction of a loss")
legacy_reduction = _find("torch.nn._reduction.legacy_get_string", "read the reduction of a loss")
is_autocasting = _find("torch._C._is_any_autocast_enabled", "choose a tolerance")
operator_schema = _reader(torch.ops.aten.relu.default, "_schema", "read operator signatures")


def find_schema(target: Any) -> Any:
    """Return the schema of an ATen operator, or None if `target` is another kind of function."""
    return getattr(target, "_schema", None)


def operator_name(target: Any) -> str | None:
    """Return the name of an ATen operator without its overload, or None for another function."""
    return getattr(target, "_opname", None)


# Autograd
graph_task_id = _find("torch._C._current_graph_task_id", "identify the running backward pass")
running_node = _find("torch._C._current_autograd_node", "recognize nested backward passes")
queue_callback = _find(
    "torch.autograd.Variable._execution_engine.queue_callback", "act after a backward pass"
)
# Takes roots, their gradients, keep_graph, create_graph, inputs, allow_unreachable, accumulate_grad
run_backward = _find(
    "torch.autograd.Variable._execution_engine.run_backward", "start a short backward pass quickly"
)
is_plain_backward = _find("torch.autograd._is_checkpoint_valid", "tell `backward` from `grad`")


def saved_argument(node: Any, name: str) -> Any:
    """Return the argument `name` that an autograd node has saved, or None if it has none."""
    return getattr(node, f"_saved_{name}", None)


def saved_tensors(node: Any) -> list[Any]:
    """Return the tensors that an autograd node has saved."""
    values = [getattr(node, name) for name in dir(node) if name.startswith(("_saved_", "saved_t"))]
    return [value for value in tree_leaves(values) if isinstance(value, torch.Tensor)]


def has_saved_hooks(node: Any) -> bool:
    """Return whether reading a node's saved tensors would run hooks, as far as PyTorch shows it."""
    raw = tree_leaves([getattr(node, name) for name in dir(node) if name.startswith("_raw_saved_")])
    return any(getattr(saved, "unpack_hook", None) is not None for saved in raw)


def output_shape(node: Any, number: int) -> tuple[int, ...]:
    """Return the shape of an output of a node's forward operation; () if it is not known."""
    outputs = getattr(node, "_input_metadata", ())
    is_dense = number < len(outputs) and not getattr(outputs[number], "is_nested_tensor", False)
    return tuple(outputs[number].shape) if is_dense else ()


def is_python_number(saved: torch.Tensor) -> bool:
    """Return whether a saved tensor stands for a Python number, which never promotes a dtype."""
    narrow = torch.float16 if saved.is_floating_point() else torch.uint8
    return bool(saved.dtype != narrow and torch.result_type(saved, _ZEROS[narrow]) == narrow)


def hook_saved_argument(node: Any, name: str, pack: Any, unpack: Any) -> None:
    """Set the hooks of a tensor argument that an autograd node has saved, unless it has hooks."""
    if (saved := getattr(node, f"_raw_saved_{name}", None)) is not None:
        with suppress(RuntimeError):  # also if the node does not need the tensor
            saved.register_hooks(pack, unpack)


def repeatable_backward() -> Any:
    """Return a context in which a compiled backward pass can run twice, as `step.gather` needs."""
    config, purpose = "torch._functorch.config", "repeat a compiled backward pass"
    donates = not isinstance(_find(f"{config}.donated_buffer", purpose), MissingName)  # since 2.5
    return _find(f"{config}.patch", purpose)({"donated_buffer": False} if donates else {})


# Optimizers
def has_step_hooks(optimizer: Any) -> bool:
    """Return whether an optimizer accepts step hooks, which a wrapper around another may not."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def runs_own_hooks(optimizer: object) -> bool:
    """Return whether hooks are registered for the `step` of this optimizer alone."""
    return any(getattr(optimizer, f"_optimizer_step_{when}_hooks", ()) for when in ("pre", "post"))


def mark_step_called(optimizer: Any) -> None:
    """Keep schedulers from warning that they step before the optimizer."""
    optimizer._opt_called = True


def mark_step_wrapped(step: Any) -> None:
    """Keep PyTorch from wrapping a `step` method that calls an already wrapped one."""
    step._wrapped_by_lr_sched = True  # else schedulers warn that `step` was overridden
    step.hooked = True  # else the step hooks run twice


# torch.distributed
c10d_bindings = _find("torch._C._distributed_c10d", "implement a process group")
work_from_future = _find("torch._C._distributed_c10d._create_work_from_future", "return a Work")
group_store = _find(
    "torch.distributed.distributed_c10d._get_process_group_store", "find the store of a group"
)
set_future_unwrap = _find("torch.futures.Future._set_unwrap_func", "pass an error to a future")


def all_gather_base(backend: Any) -> Any:
    """Return the method of a process group's backend that all-gathers into one tensor."""
    return getattr(backend, "all_gather_single", None) or backend._allgather_base


def reduce_scatter_base(backend: Any) -> Any:
    """Return the method of a process group's backend that reduce-scatters one tensor."""
    return getattr(backend, "reduce_scatter_single", None) or backend._reduce_scatter_base


def create_backend(kind: Any, store: Any, rank: int, size: int, timeout: Any, device: Any) -> Any:
    """Construct `ProcessGroupNCCL`, `ProcessGroupXCCL` or `ProcessGroupGloo`, as PyTorch does."""
    if kind.__name__ == "ProcessGroupGloo":
        return kind(store, rank, size, timeout=timeout)
    if "Options" not in vars(kind):  # the first releases of XCCL
        return kind(store, rank, size)
    options = kind.Options()
    options._timeout = timeout
    if kind.__name__ == "ProcessGroupNCCL2":  # since 2.15; it ignores `set_device`
        return kind(store, rank, size, options, device)
    return kind(store, rank, size, options)


def set_default_backend(group: Any, name: str) -> Any:
    """Give a Python process group the default backend that PyTorch's flight recorder asks for.

    The backend has only a name, so a call that bypasses the group's methods still fails. The caller
    must keep the result alive.
    """
    if not torch_at_least("2.15"):
        return None
    named = type("NamedBackend", (c10d_bindings.Backend,), {"getBackendName": lambda self: name})
    backend = named(group.rank(), group.size())
    group._register_backend(torch.device("cpu"), group.BackendType.CUSTOM, backend)
    group._set_default_backend(group.BackendType.CUSTOM)
    return backend


def end_backend(backend: Any, *, abort: bool) -> None:
    """Abort or shut down a backend. Older versions have one method for both, or none."""
    names = "abort" if abort else "shutdown", "_shutdown"
    if method := next(filter(None, (getattr(backend, name, None) for name in names)), None):
        method()


def is_group_unused() -> bool:
    """Return whether there is one process group, of gloo, which has sent no message so far."""
    distributed = torch.distributed
    with suppress(AttributeError, RuntimeError, ValueError):
        # Other backends have no counter, or do not count point-to-point messages.
        is_gloo = all(
            part.endswith(":gloo") for part in distributed.get_backend_config().split(",")
        )
        if is_gloo and distributed.get_pg_count() == 1:
            return not distributed.group.WORLD._get_sequence_number_for_group()
    return False


def has_compiled() -> bool:
    """Return whether torch.compile has compiled anything with its default backend."""
    return "torch._inductor.compile_fx" in sys.modules


# Python
before_thread_shutdown = _find("threading._register_atexit", "complete a write at exit")


def finish_lazy_layer(layer: Any) -> None:
    """Turn a lazy layer whose tensors exist into an ordinary one, as its first pass would."""
    if "_initialize_hook" not in vars(layer):
        return
    for name in ("_initialize_hook", "_load_hook"):
        vars(layer).pop(name).remove()
    if layer.cls_to_become is not None:
        layer.__class__ = layer.cls_to_become
