"""Records the optimizer steps of a trial's process through PyTorch's hooks."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch.nn.modules import module as module_hooks
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from mpidl.adapter.tensors import host_bytes
from mpidl.base.accelerator.checksums import dense_tensor
from mpidl.base.patches import private
from mpidl.base.patches.lengths import known_length
from mpidl.base.patches.loaders import LoaderBatch, observe_fetches, observe_loaders
from mpidl.base.patches.private import has_compiled
from mpidl.base.patches.replace import LOAD_STATE, SAVE_OBJECT
from mpidl.base.patches.untraced import untraced
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import loaded
from mpidl.check.script.guard import WriteGuard, calling_line
from mpidl.check.script.randomness import RandomTransfer
from mpidl.check.script.records import (
    IN_DATASET,
    IN_FORWARD,
    SAVED_BY_MPIDL,
    LoadedBatch,
    RandomDraw,
    RandomPlan,
    ScriptStep,
    append_record,
)
from mpidl.check.script.variables import (
    ReachableState,
    digest_all,
    is_float_scalar,
    reachable_generators,
    walk_values,
)
from mpidl.comm.signals import SIGNALS
from mpidl.launch.steps import count_callers
from mpidl.launch.verify.fingerprints import numbered_parameters, numbered_state, selection_checksum

DRAW_STEPS = 3  # until this step, calls of PyTorch's random functions are observed
MAX_DRAWS = 64  # that a process records
MAX_SAMPLES = 4096  # of a batch that get a checksum
HALT_SECONDS = 600.0
_RANDOM = {"rand", "randn", "randint", "normal", "uniform", "bernoulli", "poisson", "multinomial"}
_DROPOUT = ("dropout", "droppath", "dropblock", "dropconnect", "stochasticdepth")
_TRAINERS = {
    "lightning.pytorch.trainer": "lightning",
    "pytorch_lightning.trainer": "lightning",
    "transformers.trainer": "transformers",
    "accelerate": "accelerate",
}


def _is_in_dropout() -> bool:
    """Return whether a function or class that is named like a kind of dropout is running."""
    names = (frame.f_code.co_qualname for frame, _ in traceback.walk_stack(sys._getframe()))
    caller = next(name for name in names if not name.startswith(("_", "StepRecorder.")))
    return any(word in caller.lower().replace("_", "") for word in _DROPOUT)


def _find_libraries() -> set[str]:
    """Return the traits of a step that describe who runs and saves it."""
    traits = {name for package, name in _TRAINERS.items() if count_callers(package)}
    verification = loaded("mpidl.torch.resume.verification", "LoopVerification")
    return traits | {SAVED_BY_MPIDL} if verification and verification.is_used else traits


def _tensors(value: Any) -> list[Any]:
    """Return the tensors in a batch that do not depend on parameters, largest first."""
    parts = [part for _, part, _ in walk_values({"": value}, {}) if isinstance(part, torch.Tensor)]
    inputs = (part for part in parts if not (part.grad_fn or isinstance(part, torch.nn.Parameter)))
    dense = [t for t in map(dense_tensor, inputs) if t is not None and t.dim() and t.numel()]
    return sorted(dense, key=lambda tensor: -tensor.numel())


def _sample_checksums(tensor: Any) -> list[int]:
    rows = tensor[:MAX_SAMPLES]
    return [zlib.crc32(row.data) for row in host_bytes(rows).reshape(len(rows), -1)]


def _find_ranks() -> tuple[int, int]:
    """Return this process's rank, and the number of ranks or 0 if they do not communicate."""
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        return torch.distributed.get_rank(), torch.distributed.get_world_size()
    mpi = sys.modules.get("mpi4py.MPI")
    size = os.environ.get("WORLD_SIZE", 1) if mpi and mpi.Is_initialized() else 0
    return int(os.environ.get("RANK", 0)), int(size)


class _RandomCalls(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Passes the result of each of PyTorch's random functions to a callback."""

    def __init__(self, observe: Callable[[Any], None]) -> None:
        super().__init__()
        self._observe = observe

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if getattr(func, "__name__", "").removesuffix("like").rstrip("_") in _RANDOM:
            self._observe(result)
        return result


class StepRecorder:
    """Records the steps that the main thread takes, and carries out the trial's plan."""

    def __init__(self, guard: WriteGuard) -> None:
        self._guard, self._plan = guard, guard.plan
        self._record = ScriptStep()
        self._variables: ReachableState | None = None
        self._called: list[Any] = []  # the outermost modules of this step
        self._inputs: dict[bool, list[list[Any]]] = {}  # by the `training` flag of the module
        self._outer: Any = None
        self._forward, self._random_calls = ExitStack(), ExitStack()
        self._depth = self._draws = self._batch_size = 0
        self._trained: list[Any] = []  # the parameters of the latest step
        self._owned: generators.Generators | None = None  # those of the latest step
        self._selections: dict[str, int] = {}  # by loader
        self._evaluated: Any = None  # the outermost module that runs without gradients
        self._random = RandomTransfer(RandomPlan(), dict, int)
        self._begin_forward = untraced(self._record_forward)
        self._end_evaluation: Callable[[], None] = untraced(lambda: self._random.between_steps())

    def install(self) -> None:
        """Register the hooks for the rest of the process."""
        if self._plan.seed:
            name = f"{os.environ.get('RANK')} {multiprocessing.current_process().name}"
            seed = zlib.crc32(name.encode(), self._plan.seed)
            torch.manual_seed(seed)  # also for GPUs that are initialized later
            generators.seed_owned(generators.global_generators(), seed)
        module_hooks.register_module_forward_pre_hook(self._before_forward)
        module_hooks.register_module_forward_hook(self._after_forward, always_call=True)
        register_optimizer_step_pre_hook(untraced(self._before_step))
        register_optimizer_step_post_hook(untraced(self._after_step))
        self._random = RandomTransfer(self._plan.random, self._find_owned, lambda: _find_ranks()[0])
        observe_loaders(self._note_batch, self._random.choose_indices)
        observe_fetches(self._watch_fetch)
        self._guard.on_checkpoint = self._note_held
        load, save = LOAD_STATE.current(), SAVE_OBJECT.current()

        def load_state_dict(*args: Any, **options: Any) -> Any:
            self._guard.note("load")
            self._random.after_load()
            return load(*args, **options)

        def save_object(value: Any, *args: Any, **options: Any) -> Any:
            parts = walk_values({"checkpoint": value}, {})
            numbers = {path: part for path, part, role in parts if role and is_float_scalar(part)}
            self._record.values.setdefault("saved", {}).update(digest_all(numbers))
            return save(value, *args, **options)

        LOAD_STATE.replace_permanently(load_state_dict)
        SAVE_OBJECT.replace_permanently(save_object)

    def _find_owned(self) -> generators.Generators:
        if self._variables is not None:
            return self._variables.generators
        if self._owned is None:  # no restart needs the states before the reference's first step
            return reachable_generators() if self._plan.random.start else {}
        return self._owned

    def _watch_fetch(self, dataset: Any, indices: Any) -> AbstractContextManager[Any]:
        self._random.before_fetch(dataset, indices)
        return self._watch_generators(IN_DATASET)

    def _note_held(self) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        if is_main:
            self._random.between_steps()
        if is_main and self._trained and "held" not in self._record.values:
            values = ReachableState(self._trained).values
            self._record.values["held"] = values.get("variable", {}) | values.get("weights", {})

    def _before_forward(self, module: Any, args: Any) -> None:
        if torch.compiler.is_compiling():
            return
        if not torch.is_grad_enabled():
            self._evaluated = module if self._evaluated is None else self._evaluated
            return
        if isinstance(module, private.BatchNormBase) and module.training:
            self._record.traits.add("batch norm")
        if private.is_autocasting():
            self._record.traits.add("low precision")
        if self._outer is None and threading.current_thread() is threading.main_thread():
            self._begin_forward(module, args, private.keywords_of_hooked_call())

    def _record_forward(self, module: Any, args: Any, keywords: Any) -> None:
        trained = [value for value in module.parameters() if value.requires_grad]
        is_lazy = any(map(torch.nn.parameter.is_lazy, trained))
        if not trained or is_lazy or private.graph_task_id() != -1:  # not in a backward pass
            return
        self._outer = module
        self._called.append(module)
        if module.training not in self._inputs and True not in self._inputs:
            self._variables = ReachableState(trained)
        calls = self._inputs.setdefault(module.training, [])
        if tensors := _tensors((args, keywords)):
            self._batch_size = len(tensors[0])
            digests = digest_all({f"{len(calls)}.{n}": tensor for n, tensor in enumerate(tensors)})
            calls.append([digests, _sample_checksums(tensors[0])])
        self._random.before_forward()
        self._forward.enter_context(self._watch_generators(IN_FORWARD))

    def _after_forward(self, module: Any, args: Any, result: Any) -> None:
        if torch.compiler.is_compiling():
            return
        if module is self._evaluated:
            self._evaluated = None
            self._end_evaluation()
        if module is self._outer:
            self._outer = None
            self._forward.close()

    def _watch_generators(self, place: str) -> AbstractContextManager[Any]:
        """Return a context that records which global generators its block draws from."""

        @contextmanager
        def watch() -> Iterator[None]:
            before = digest_all(generators.global_generators())
            yield
            for name, digest in digest_all(generators.global_generators()).items():
                if before.get(name, digest) != digest:
                    self._note_draw(f"{place} (generator {name})", digest.checksum)

        return watch() if self._draws < MAX_DRAWS else ExitStack()

    def _note_noise(self, value: Any) -> None:
        """Record random numbers if there are some for each sample of this rank's batch."""
        tensor: Any = dense_tensor(value) if torch.is_grad_enabled() else None
        is_local = tensor is not None and tensor.dim() and len(tensor) == self._batch_size
        is_local = is_local and not _is_in_dropout()
        if is_local and all(tensor.shape != value.shape for value in self._trained):
            # Two ranks may draw a few equal integers by chance, but not with equal generators.
            states = digest_all(generators.global_generators())["torch"].checksum
            is_exact = tensor.is_floating_point() or tensor.numel() >= 16
            checksum = zlib.crc32(host_bytes(tensor).data, 0 if is_exact else states)
            self._note_draw(calling_line(), checksum)

    def _note_draw(self, place: str, checksum: int) -> None:
        self._draws += 1
        append_record(self._plan.records, RandomDraw(_find_ranks()[0], place, checksum))

    def _note_batch(self, loaded: LoaderBatch) -> None:
        _, dataset, sampler, is_first, indices, _, batch = loaded
        if torch.is_grad_enabled():
            if isinstance(indices, tuple) and hasattr(indices, "keys"):
                # mpidl's loader reads a `BatchRequest` from a wrapper that is new in each epoch.
                dataset, indices = getattr(dataset, "dataset", dataset), indices.keys
            is_plain = isinstance(indices, list) and all(hasattr(i, "__index__") for i in indices)
            numbers = list(map(int, indices)) if is_plain else []
            fields = [_sample_checksums(tensor) for tensor in _tensors(batch)[:4]]
            loader = str(id(dataset))
            if is_first or loader not in self._selections:
                self._selections[loader] = selection_checksum(dataset)
            size = known_length(dataset)
            is_share = 0 < known_length(sampler) * len(numbers) <= size - len(numbers)
            replaces = getattr(getattr(sampler, "sampler", None), "replacement", False) is True
            kind = type(sampler)
            if kind is torch.utils.data.BatchSampler:
                kind = type(vars(sampler)["sampler"])
            about = size, self._selections[loader], is_share, replaces, kind.__name__
            self._record.batches.append(LoadedBatch(loader, is_first, numbers, fields, *about))
            self._random.after_batch(numbers)

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        self._depth += 1
        if self._depth > 1:  # an optimizer that another one calls
            return
        parameters = numbered_parameters(optimizer)
        rates = {str(n): group.get("lr") for n, group in enumerate(optimizer.param_groups)}
        self._record.values |= {
            "parameter": digest_all(parameters, gather=True),
            "rate": digest_all(rates),
            "optimizer": digest_all(numbered_state(optimizer)),
        }

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        self._depth -= 1
        # torch.distributed.checkpoint creates the optimizer's state by a step with rate 0.
        is_mock = all(group.get("lr") == 0 for group in optimizer.param_groups)
        if self._depth or (is_mock and not self._called):
            return
        parameters = numbered_parameters(optimizer)
        variables = self._variables or ReachableState(list(parameters.values()))
        self._finish_record(parameters, variables)
        append_record(self._plan.records, self._record)
        self._record, self._variables, self._called, self._inputs = ScriptStep(), None, [], {}
        self._guard.step += 1
        step = self._guard.step
        self._owned = variables.generators
        self._random.after_step()
        if step == 1 and not has_compiled():  # it would recompile
            self._random_calls.enter_context(_RandomCalls(self._note_noise))
            self._record.observed = variables.torch_generators
        elif step == DRAW_STEPS:
            self._random_calls.close()
        if step == self._plan.signal_step:
            signal.raise_signal(self._plan.signal)
        if step == self._plan.last_step:
            self._guard.note("halt")
            time.sleep(HALT_SECONDS)  # until all ranks have arrived, and the command kills them
            signal.raise_signal(signal.SIGKILL)

    def _finish_record(self, parameters: dict[str, Any], variables: ReachableState) -> None:
        record, trained = self._record, list(parameters.values())
        gradients = {position: value.grad for position, value in parameters.items()}
        calls = self._inputs.get(True) or self._inputs.get(False, [])
        record.rank, record.size = _find_ranks()
        record.values |= variables.values | {
            "result": digest_all(parameters, gather=True),
            "gradient": digest_all(gradients, gather=True),
            "batch": {name: digest for digests, _ in calls for name, digest in digests.items()},
        }
        record.samples = [checksum for _, checksums in calls for checksum in checksums]
        record.signals = [int(number) for number in SIGNALS if callable(signal.getsignal(number))]
        if any(value.itemsize < 4 or not value.is_cpu for value in trained):  # GPUs may use TF32
            record.traits.add("low precision")
        record.traits |= _find_libraries()
        self._trained = trained
        names = variables.name_parameters()
        record.names = [names.get(id(value), f"number {n}") for n, value in parameters.items()]
        called = {id(module) for outer in self._called for module in outer.modules()}
        wrapping = {
            id(value): "ddp" if id(module) in called or not called else "bypassed"
            for module in variables.objects.values()
            if isinstance(module, DistributedDataParallel)
            for value in module.parameters()
        }
        record.wrapping = [
            "sharded" if private.is_flat_shard(value) else wrapping.get(id(value), "")
            for value in trained
        ]
