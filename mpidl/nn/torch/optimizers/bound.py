"""Runs a module's own optimizers on the flat buffers."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from mpidl.backend import Array
from mpidl.errors import CheckpointError, MpidlError
from mpidl.nn.torch.device import device_of
from mpidl.nn.torch.module import TorchModule
from mpidl.nn.torch.optimizers.forms import optimizer_error, read_optimizers
from mpidl.nn.torch.snapshot import codec
from mpidl.nn.torch.snapshot.inplace import undo_casts
from mpidl.nn.torch.snapshot.known import KnownCode
from mpidl.nn.torch.tracking import failures
from mpidl.nn.torch.tracking.walk import SAVED_BY_RUN

# The loss of the global batch, and the flat gradient of each parameter that has a gradient
Evaluated = tuple[float, Mapping[str, Array]]
SEED_KEY = -2  # in place of the index of a micro-batch, so that all ranks draw the same numbers


def _is_builtin(optimizer: Any) -> bool:
    """Return whether an optimizer is known to call its closure first and to keep no gradient."""
    return type(optimizer).__module__.startswith("torch.optim.")


class BoundOptimizers:
    """The optimizers and schedulers of a module whose parameters view the flat buffers.

    Every rank has the same optimizer state, because it applies the same gradients.

    Attributes:
        module: The instance that they belong to.
        optimizers: In the order of their phases.
        schedulers: Each scheduler with its settings.

    Raises:
        ConfigError: `configure_optimizers` returns something that cannot be used.
    """

    def __init__(self, layer: TorchModule) -> None:
        self._layer = layer
        self._device = device_of(layer.ops)
        self.module = layer.module
        named = {f"{layer.name}.{name}": tensor for name, tensor in self.module.named_parameters()}
        self._names = {id(tensor): name for name, tensor in named.items()}
        self._views: dict[str, Any] = {}
        flags = [tensor.requires_grad for tensor in named.values()]
        with self.running("configure_optimizers", 0):
            layer.refresh()
            for name, tensor in named.items():  # a resumed run must select the same parameters
                tensor.requires_grad_(name in layer.parameters.slots)
            result = layer.configure_optimizers()
            for tensor, flag in zip(named.values(), flags, strict=True):
                tensor.requires_grad_(flag)
        self.optimizers, self.schedulers = read_optimizers(result)
        layer.phases = len(self.optimizers)
        for phase in range(layer.phases):
            self.tensors(phase)
        for item in (*self.optimizers, *(config.scheduler for config in self.schedulers)):
            SAVED_BY_RUN[id(item)] = item
        self._known = KnownCode(self._state())
        codec.encode_parts(self._state(), "configure_optimizers", self._known)  # fail early

    @contextmanager
    def running(self, activity: str, step: int, phase: int = 0) -> Iterator[None]:
        """Run user code with the same random numbers on all ranks, and report its traceback."""
        seeding = self._device.seeded(self._layer.runtime.seed, step, SEED_KEY, phase)
        try:
            with self._device.working(), seeding:
                yield
        except Exception as error:
            if not failures.is_user_error(error):
                raise
            raise MpidlError(
                f"{activity} fails: {failures.describe_failure(error)}",
                where=self._layer.title,
                setting="model.name",
                remedy="correct configure_optimizers, or the class that it uses",
            ) from error

    def tensors(self, phase: int) -> dict[str, Any]:
        """Return the parameters of an optimizer by their names in the model."""
        optimizer = self.optimizers[phase]
        tensors = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        for tensor in tensors:
            if id(tensor) not in self._names:
                raise optimizer_error(
                    f"{type(optimizer).__name__} has a tensor of shape {tuple(tensor.shape)} that "
                    "is not a parameter of the module",
                    "create it in __init__, as an attribute that is an nn.Parameter",
                )
        return {self._names[id(tensor)]: tensor for tensor in tensors}

    @property
    def may_repeat(self) -> bool:
        """Whether a step may evaluate its batch more than once."""
        first, *others = self.optimizers
        return bool(others) or not _is_builtin(first) or isinstance(first, torch.optim.LBFGS)

    def learning_rate(self, phase: int) -> float:
        """Return the learning rate of an optimizer's first parameter group; 0 if it has none."""
        return float(self.optimizers[phase].param_groups[0].get("lr") or 0)

    # --- a step ---
    def step(self, phase: int, first: Evaluated, evaluate: Callable[[], Evaluated]) -> None:
        """Take the step of an optimizer, within `running`.

        Args:
            first: The evaluation at the current parameters. It serves the first call of the
                closure, unless the optimizer has changed the parameters before that call.
            evaluate: Evaluates the global batch again.
        """
        optimizer, tensors = self.optimizers[phase], self.tensors(phase)
        is_builtin = _is_builtin(optimizer)
        self._layer.refresh()
        before = [] if is_builtin else [tensor.detach().clone() for tensor in tensors.values()]
        pending = [first]

        def closure() -> Any:
            if pending and all(map(torch.equal, before, tensors.values())):
                loss, gradients = first
            else:
                self._release(tensors)
                loss, gradients = evaluate()
            pending.clear()
            self._attach(tensors, gradients, copy=not is_builtin)
            return torch.tensor(loss, dtype=getattr(torch, self._layer.parameters.dtype.name))

        try:
            if not is_builtin:  # it may ignore the closure
                self._attach(tensors, first[1], copy=True)
            takes_closure = is_builtin or "closure" in inspect.signature(optimizer.step).parameters
            optimizer.step(**({"closure": closure} if takes_closure else {}))
        finally:
            self._release(tensors)

    def _like(self, array: Array, tensor: Any) -> Any:
        """Return a view of a flat array with the shape of a parameter."""
        view = self._device.tensor(array)
        if tensor.is_complex():
            return torch.view_as_complex(view.view(*tensor.shape, 2))
        return view.view(tensor.shape)

    def _attach(
        self, tensors: Mapping[str, Any], gradients: Mapping[str, Array], *, copy: bool
    ) -> None:
        for name, tensor in tensors.items():
            if name in gradients:
                tensor.grad = self._like(gradients[name], tensor).to(tensor.dtype, copy=copy)
            else:
                tensor.grad = None

    def _release(self, tensors: Mapping[str, Any]) -> None:
        """Remove the gradients, and store the values that are not in the flat buffers already."""
        parameters = self._layer.parameters
        for name, tensor in tensors.items():
            tensor.grad = None
            if not (tensor.is_floating_point() or tensor.is_complex()):
                continue
            if name not in self._views:
                self._views[name] = self._like(parameters.value(name), tensor)
            view = self._views[name]
            if tensor.data_ptr() != view.data_ptr():
                view.copy_(tensor.detach())
                if tensor.dtype == view.dtype:
                    tensor.data = view
        parameters.bindings[self._layer.name].accept_update()

    # --- checkpoints ---
    def _state(self) -> dict[str, list[Any]]:
        return {
            "optimizers": [optimizer.state_dict() for optimizer in self.optimizers],
            "schedulers": [config.scheduler.state_dict() for config in self.schedulers],
            "layout": [
                [type(optimizer).__name__, *self.tensors(phase)]
                for phase, optimizer in enumerate(self.optimizers)
            ]
            + [type(config.scheduler).__name__ for config in self.schedulers],
        }

    def save(self, extra: Any) -> codec.Bytes:
        """Return the state of the optimizers and schedulers, and a further value, as bytes."""
        with self._device.working():
            return codec.encode((self._state(), extra), "configure_optimizers", self._known)

    def load(self, raw: codec.Bytes) -> Any:
        """Restore what `save` has returned, and return its further value.

        Raises:
            CheckpointError: It belongs to other optimizers, schedulers or parameters.
        """
        with self.running("restoring the optimizers", 0):
            saved, extra = codec.decode(raw, "configure_optimizers", self._known, self._device.kind)
            if saved["layout"] != self._state()["layout"]:
                raise CheckpointError(
                    "the run to resume has other optimizers, schedulers or optimized parameters",
                    where="configure_optimizers",
                    remedy="restore them, or start a new run with this checkpoint as model.weights",
                )
            for config, state in zip(self.schedulers, saved["schedulers"], strict=True):
                config.scheduler.load_state_dict(state)
            for phase, state in enumerate(saved["optimizers"]):
                optimizer = self.optimizers[phase]
                optimizer.load_state_dict(state)
                if type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:
                    for index, tensor in enumerate(self.tensors(phase).values()):
                        undo_casts(optimizer.state.get(tensor, {}), state["state"].get(index))
        return extra
