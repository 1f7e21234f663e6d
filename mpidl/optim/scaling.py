"""Loss scaling: keeps small gradients above the smallest 16-bit number."""

from __future__ import annotations

import numpy as np

from mpidl.backend import Array
from mpidl.former import with_former_names
from mpidl.nn import FlatParameters
from mpidl.optim.optimizer import Parameters, mean_over_parts, sum_over_ranks
from mpidl.optim.state import RunState


@with_former_names
class LossScaler:
    """Dynamic loss scaling (Micikevicius et al., 2018).

    The gradient of the loss is multiplied by a power of two. A step whose gradients overflow is
    left out, and the scale halved.

    Args:
        parameters: The flat buffer of the model.
        dynamic: False: the scale is 1 and stays so.
        scale: The first scale.
        interval: Steps without an overflow after which the scale is doubled.

    Attributes:
        good: Steps without an overflow since the scale changed.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        *,
        dynamic: bool,
        scale: float = 65536.0,
        interval: int = 2000,
    ) -> None:
        self.parameters = parameters
        self.dynamic = dynamic
        self.interval = interval
        self.scale = scale if dynamic else 1.0
        self.good = 0

    def unscale(self, *gradients: Array) -> None:
        """Divide gradients by the scale, in place."""
        if self.scale != 1:
            for array in gradients:
                array *= 1 / self.scale

    def accept(self, shard: Parameters | None = None, extra: Array | None = None) -> bool:
        """Whether the step's gradients are finite on all ranks; sets the next scale.

        Args:
            shard: What this rank's optimizer works on, where that is not the whole model.
            extra: Further gradients that must be finite.
        """
        if not self.dynamic:
            return True
        shard = shard or self.parameters
        finite = bool(shard.ops.xp.isfinite(shard.gradients).all())
        finite = finite and (extra is None or bool(shard.ops.xp.isfinite(extra).all()))
        broken = np.array([mean_over_parts(shard, float(not finite))])
        sum_over_ranks(shard, broken)
        if broken[0]:
            self.scale, self.good = max(self.scale / 2, 1.0), 0
            return False
        self.good += 1
        if self.good >= self.interval:
            self.scale, self.good = min(self.scale * 2, 2.0**24), 0
        return True

    def state(self) -> RunState:
        """The scale, and the steps since it changed; replicas that differ have their own."""
        state = RunState()
        if self.dynamic:
            state.set_numbers(own=True, scale=self.scale, good=self.good)
        return state

    def load_state(self, state: RunState) -> None:
        """Go on with a saved scale."""
        if not self.dynamic:  # the run had 16-bit numbers before
            return
        self.scale = state.take_number("scale", self.scale)
        self.good = int(state.take_number("good", self.good))
