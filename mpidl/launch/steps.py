"""Follows a script's training from outside: counts its optimizer steps, and names its phase."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache
from types import FrameType, ModuleType
from typing import Any

from mpidl.base.patches.imports import after_import
from mpidl.base.patches.untraced import untraced
from mpidl.base.usercode.inspection import attributes_of, is_a, loaded, plain_scalar


class StepCounter:
    """Turns the calls of all optimizers into training steps, through PyTorch's global hooks.

    Several optimizers may take part in one training step, side by side or wrapped in each other.
    The next training step begins when one of them is called again.

    Args:
        stepped: Called with the first optimizer of each training step, after its update.
        before: Called before each call of any optimizer.
        after: Called after each such call.

    Attributes:
        calls: Number of completed calls of any optimizer.
    """

    def __init__(
        self,
        stepped: Callable[[Any], None],
        before: Callable[[Any], None] = lambda optimizer: None,
        after: Callable[[Any], None] = lambda optimizer: None,
    ) -> None:
        self.calls = 0
        self._on_call = before
        self._on_return = after
        self._stepped = stepped
        self._running: set[int] = set()
        self._done: set[int] = set()  # the optimizers of the current training step
        after_import("torch.optim.optimizer", self._register)

    def _register(self, module: ModuleType) -> None:
        self._hooks = [
            module.register_optimizer_step_pre_hook(untraced(self._before)),
            module.register_optimizer_step_post_hook(untraced(self._after)),
        ]

    def close(self) -> None:
        """Remove the hooks. PyTorch must have been imported."""
        for hook in self._hooks:
            hook.remove()

    def _before(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        if not is_mock_step(optimizer):
            self._running.add(id(optimizer))
            self._on_call(optimizer)

    def _after(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        self._on_return(optimizer)
        key = id(optimizer)
        if key not in self._running:  # `super().step()` has run the hooks already
            return
        self._running.remove(key)
        self.calls += 1
        if key in self._done or not self._done:
            self._done.clear()
            self._stepped(optimizer)
        self._done.add(key)


class LoopSteps:
    """Numbers the steps of a script that uses mpidl's optimizers, by the rule of `StepCounter`.

    Attributes:
        number: The finished steps, including those of PyTorch's optimizers; None if no step or
            checkpoint of mpidl has been seen.
        calls: Number of reported steps of mpidl's optimizers and loops.
    """

    def __init__(self) -> None:
        self.number: int | None = None
        self.calls = 0
        self._done: set[int] = set()

    def add(self, optimizer: object, number: int | None = None) -> None:
        """Count a call, or take `number` from a loop that counts its own steps."""
        begins_step = id(optimizer) in self._done or not self._done
        if begins_step:
            self._done.clear()
        self._done.add(id(optimizer))
        if number is not None:
            self.number = number
        elif self.number is not None:
            self.number += begins_step


def parameter_groups(optimizer: object) -> list[dict[str, Any]]:
    """Return the groups of an optimizer; none if a property provides them, as in a wrapper."""
    groups: list[dict[str, Any]] = attributes_of(optimizer).get("param_groups", [])
    return groups


def host_learning_rate(optimizer: Any) -> float | None:
    """Return the rate of the first parameter group, unless reading it would wait for a GPU."""
    groups = parameter_groups(optimizer)
    rate: Any = plain_scalar(groups[0].get("lr")) if groups else None
    if is_a(rate, int | float) or (is_a(rate, loaded("torch", "Tensor")) and rate.is_cpu):
        return float(rate)
    return None


def is_mock_step(optimizer: Any) -> bool:
    """Return whether `torch.distributed.checkpoint` steps with rate 0 only to create the state."""
    return not host_learning_rate(optimizer) and count_callers("torch.distributed.checkpoint") > 0


def count_callers(package: str, function: str = "") -> int:
    """Return the number of running calls into a package, or of its functions with one name."""
    count = 0
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        is_inside = f"{frame.f_globals.get('__name__')}.".startswith(f"{package}.")
        count += is_inside and function in ("", frame.f_code.co_name)
        frame = frame.f_back
    return count


# Parts of file paths, and the phase that a call from such a file indicates; earlier rows win
_PHASE_FILES = (
    ("read", ("/torch/utils/data/", "/mpidl/data/loading/")),
    ("checkpoint", ("/torch/serialization.py", "/torch/distributed/checkpoint/", "/safetensors/")),
    ("checkpoint", ("/mpidl/checkpoint/",)),
    ("backward", ("/mpidl/nn/gradient_modes.py",)),
    ("backward", ("/torch/autograd/graph.py", "/torch/autograd/__init__.py")),
    ("forward", ("/torch/nn/modules/module.py", "/mpidl/nn/model.py")),
    ("update", ("/torch/optim/", "/mpidl/optim/")),
    ("reduce", ("/mpidl/sync/asynchronous/",)),
    ("script", ("",)),
)
_COMMUNICATION = (
    "/distributed_c10d.py",
    "/nn/parallel/distributed.py",
    "/mpidl/collectives/",
)


def phase_of(frame: FrameType | None) -> str:
    """Return the phase that a stack is in, as a name of `mpidl.comm.phases.PHASES`."""
    if frame is not None and any(part in frame.f_code.co_filename for part in _COMMUNICATION):
        return "reduce"
    row = len(_PHASE_FILES) - 1
    while frame is not None:
        row = min(row, _row_of(frame.f_code.co_filename))
        frame = frame.f_back
    return _PHASE_FILES[row][0]


@lru_cache(4096)
def _row_of(file: str) -> int:
    return next(row for row, (_, parts) in enumerate(_PHASE_FILES) if any(p in file for p in parts))
