"""Backward passes that add to the parameter gradients, or leave them unchanged.

Layers always overwrite their gradients, so both modes work with a copy of the earlier values.
"""

from __future__ import annotations

from mpidl.backend import Array
from mpidl.errors import ConfigError
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.runtime import GradientsReady as GradientsReady
from mpidl.nn.runtime import Propagate as Propagate
from mpidl.nn.runtime import Runtime


class GradientModes:
    """Runs the backward passes of one model.

    Args:
        can_skip: Whether all parameter gradients are written through `Layer.compute_gradients`.

    Attributes:
        writes: The number of backward passes that have written parameter gradients.
    """

    def __init__(self, parameters: FlatParameters, runtime: Runtime, *, can_skip: bool) -> None:
        self.writes = 0
        self._parameters = parameters
        self._runtime = runtime
        self._can_skip = can_skip
        self._earlier: Array | None = None
        self._step_of_write = 0

    def require_used(self) -> None:
        """Raise ConfigError if no optimizer step has followed the latest backward pass."""
        if self._step_of_write == self._parameters._updates.steps:
            raise ConfigError(
                "this backward pass would replace the parameter gradients of another pass that "
                "was in flight",
                where="backward",
                remedy="pass accumulate=True to add to them, or accumulate=False to replace them",
            )

    def write(
        self, propagate: Propagate, dy: Array, ready: GradientsReady | None, *, accumulate: bool
    ) -> Array | None:
        """Run a backward pass that replaces the parameter gradients, or adds to them."""
        self.writes += 1
        self._step_of_write = self._parameters._updates.steps
        if not accumulate:
            return propagate(dy, ready)
        ops = self._parameters.ops
        gradients = self._parameters.gradients
        earlier = self._copy_gradients("accumulate=True")
        ops.assign(gradients, 0)  # the pass may not reach every layer
        reported = [(gradients.size, gradients.size)]

        def add(start: int, stop: int) -> None:
            if start < stop:
                part = gradients[start:stop]
                ops.add(part, earlier[start:stop], part, relu=False)

        def report(start: int, stop: int) -> None:
            assert ready is not None
            add(start, stop)
            reported.append((start, stop))
            ready(start, stop)

        try:
            dx = propagate(dy, None if ready is None else report)
        except Exception:
            if len(reported) == 1:  # nothing is being sent, so the sum so far can be kept
                ops.assign(gradients, earlier)
            raise
        position = 0
        for start, stop in sorted(reported):
            add(position, start)
            position = stop
        return dx

    def preserve(self, propagate: Propagate, dy: Array) -> Array | None:
        """Run a backward pass for the input gradient alone, without auxiliary losses."""
        runtime = self._runtime
        earlier = None if self._can_skip else self._copy_gradients("parameter_gradients=False")
        before = runtime.later, runtime.sample_weight
        runtime.later = []  # the deferred work is never run
        runtime.sample_weight = 0.0
        try:
            return propagate(dy, None)
        finally:
            runtime.later, runtime.sample_weight = before
            if earlier is not None:
                self._parameters.ops.assign(self._parameters.gradients, earlier)

    def _copy_gradients(self, option: str) -> Array:
        parameters = self._parameters
        if parameters.gradients.size != parameters.length or self._runtime.later is not None:
            raise ConfigError(
                f"{option} needs the whole gradient buffer, but it is sharded or written later",
                where="backward",
                remedy="use another strategy, or ZeRO stage 1",
            )
        parameters.ops._use_device()
        if self._earlier is None:
            self._earlier = parameters.ops.xp.empty(parameters.length, parameters.dtype)
        parameters.ops.assign(self._earlier, parameters.gradients)
        return self._earlier
