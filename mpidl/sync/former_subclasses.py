"""Adapt user-defined strategies that were written for the interface of 0.1.0.

Such a class overrides methods under their deprecated names (`begin`, `ready`, `settle`, ...). mpidl
calls the current names only, so without an adapter the overrides would be ignored silently.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property, wraps
from typing import Any
from weakref import WeakKeyDictionary

from mpidl.collectives import Group
from mpidl.collectives.group import share_within_run
from mpidl.comm.context import Context, init
from mpidl.compat.names import FormerVariable, warn
from mpidl.compat.rows import Name
from mpidl.nn import FlatParameters
from mpidl.options import Section
from mpidl.sync.strategy import RunInfo, StepScalars, Strategy
from mpidl.sync.synchronous.strategy import SynchronousStrategy

# Deprecated name -> current name
METHODS = {
    "begin": "start",
    "ready": "on_gradients_ready",
    "settle": "synchronize",
    "whole": "gather_full",
    "take": "load_shard",
    "initialise": "initialize",
    "open_epoch": "begin_epoch",
    "claim": "next_step",
    "push": "apply_gradients",
    "close_epoch": "end_epoch",
}
VARIABLES = {
    "local_mean": "averages_locally",
    "accumulates": "reduces_micro_batches",
    "part": "shard",
}
RENAMED = METHODS | VARIABLES
# A class that defines any of these was written for a later release. `end_epoch` existed in 0.1.0.
LATER_NAMES = {*RENAMED.values(), "Options", "check", "runs_in_lockstep"} - {"end_epoch"}
# Adapted class -> the names that it defined before `adapt` added the current ones
_ORIGINAL_NAMES: WeakKeyDictionary[type, Iterable[str]] = WeakKeyDictionary()


class LegacyStrategy(SynchronousStrategy):
    """Replaces `Strategy` as the base of a class written for 0.1.0.

    The constructor of that release took no context and did not communicate. Attributes that need
    MPI are therefore created on first use, unless the subclass assigns them.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context | None = None,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        if context is not None:
            super().__init__(parameters, context, options, run)
            return
        self.parameters = self.shard = parameters
        self.options = self.Options()
        self.run = RunInfo()
        self.optimizer = None
        self.sent = 0
        self.quarantined = []

    @cached_property
    def context(self) -> Context:  # type: ignore[override]
        """Return the context of the job."""
        return init()

    @cached_property
    def group(self) -> Group:  # type: ignore[override]
        """Return a group of all ranks of `context`."""
        return share_within_run(Group(self.context.comm, name=type(self).__name__))

    def initialize(self, seed: int) -> None:
        """Initialize the parameters without communication."""
        self.parameters.initialize(seed)


def adapt(subclass: type[Strategy]) -> None:
    """Forward the current method names to the overrides of a subclass written for 0.1.0."""
    if not _is_legacy(subclass):
        return
    warn(
        f"{subclass.__name__} uses the strategy interface of mpidl 0.1.0, which is outdated since "
        "mpidl 0.2.0: derive from SynchronousStrategy or AsynchronousStrategy"
    )
    if Strategy in subclass.__bases__:
        bases = subclass.__bases__
        subclass.__bases__ = tuple(LegacyStrategy if base is Strategy else base for base in bases)
    defined = dict(vars(subclass))
    _ORIGINAL_NAMES[subclass] = tuple(defined)
    for old, new in METHODS.items():
        if old in defined and new not in defined and hasattr(subclass, new):
            setattr(subclass, new, _forward_to(old))
    for old, new in VARIABLES.items():
        if old in defined:
            setattr(subclass, new, defined[old])
        setattr(subclass, old, FormerVariable(Strategy, old, Name(new)))
    if "step" in defined and issubclass(subclass, LegacyStrategy):
        subclass.step = _with_scalars_in_message(defined["step"])  # type: ignore[method-assign]


def _is_legacy(subclass: type[Strategy]) -> bool:
    """Return whether a class and its user-defined bases use only the method names of 0.1.0.

    Classes written for later releases may use the deprecated names for their own purposes.
    """
    user_classes = [base for base in subclass.__mro__ if not base.__module__.startswith("mpidl.")]
    if any(SynchronousStrategy in base.__bases__ for base in user_classes):
        return False
    defined = {name for base in user_classes for name in _ORIGINAL_NAMES.get(base, vars(base))}
    if Strategy in subclass.__bases__ and "begin" in defined:
        return "runs_in_lockstep" not in defined  # abstract in every later release
    return not defined.isdisjoint(RENAMED) and defined.isdisjoint(LATER_NAMES)


def _forward_to(old: str) -> Callable[..., Any]:
    def forward(strategy: Strategy, *args: Any, **kwargs: Any) -> Any:
        return getattr(strategy, old)(*args, **kwargs)

    forward.calls_former_name = True  # type: ignore[attr-defined]
    return forward


def _with_scalars_in_message(step: Callable[..., StepScalars]) -> Callable[..., StepScalars]:
    """Wrap `step` so that the loss and flags follow the gradients in the buffer, as in 0.1.0."""

    @wraps(step)
    def write_and_step(strategy: Strategy, *args: Any, **kwargs: Any) -> StepScalars:
        if args:
            args[0].write(strategy.parameters)
        return step(strategy, *args, **kwargs)

    return write_and_step
