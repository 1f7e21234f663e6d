"""Sparse mixture-of-experts layer with top-k routing."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from mpidl.backend import Array, accumulator
from mpidl.errors import ConfigError
from mpidl.nn.layer import Backward, Shape, ShapePreserving
from mpidl.nn.specs import ParameterSpec

ACTIVATION = "gelu_tanh"


@dataclass(frozen=True)
class Routes:
    """The assignment of tokens to experts.

    Attributes:
        shares: (tokens, experts) router probabilities.
        choice: (tokens, k) experts of each token, best first.
        slots: (k * tokens,) for each assignment of a token to an expert, its row in the input
            buffer of the experts. The first choices of all tokens come first, then the second
            choices. Dropped assignments point to one extra row at the end of the buffer.
        busy: (experts,) fraction of the assignments that each expert received.
        room: Capacity of each expert, in rows.
    """

    shares: Array
    choice: Array
    slots: Array
    busy: Array
    room: int


class MixtureOfExperts(ShapePreserving):
    """A sparse mixture of experts: y (n, t, width) = sum of p * expert(x) over the top k experts.

    A linear router computes the probability p of each expert for each token. In training, an expert
    takes at most `capacity` times its even share of the tokens. Tokens over capacity are dropped:
    their output is 0, so only the surrounding residual connection carries them (Fedus et al., 2022,
    Switch Transformers). Evaluation drops no tokens, so that a sample does not depend on the rest
    of its batch. The capacity and the load-balancing loss refer to the tokens of one pass on one
    rank, so training depends on how a batch is divided.

    Args:
        experts: Number of feed-forward networks.
        hidden: Hidden size of each expert.
        k: Number of experts per token.
        capacity: Capacity factor: the token limit of an expert, as a multiple of an even share.
        balance: Weight of the auxiliary load-balancing loss. It affects the gradients but is not
            included in the reported loss.

    Attributes:
        average: Under sequence parallelism, averages an array (n,) in place over the ranks that
            hold the other tokens of the same samples. Otherwise None.
    """

    kind = "mixture_of_experts"
    _has_auxiliary_loss = True
    average: Callable[[Array], None] | None = None

    def __init__(
        self,
        experts: int,
        hidden: int,
        *,
        k: int = 1,
        capacity: float = 1.25,
        balance: float = 0.01,
    ) -> None:
        super().__init__()
        if not 1 <= k <= experts:
            raise ConfigError(
                f"k must be between 1 and the number of experts ({experts}), got {k}",
                remedy="change k or the number of experts",
            )
        self.experts = experts
        self.hidden = hidden
        self.k = k
        self.capacity = capacity
        self.balance = balance

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        count, width, hidden = self.experts, shape[-1], self.hidden
        return [
            ParameterSpec("router.weight", (width, count), "small_normal", exact=True),
            ParameterSpec("up.weight", (count, width, hidden), "lecun_normal", fan_in=width),
            ParameterSpec("up.bias", (count, hidden), exact=True),
            ParameterSpec("down.weight", (count, hidden, width), "lecun_normal", fan_in=hidden),
            ParameterSpec("down.bias", (count, width), exact=True),
        ]

    def flops(self, shape: Shape) -> float:
        tokens, width = math.prod(shape[:-1]), shape[-1]
        return 2.0 * tokens * width * (self.experts + 2 * self.k * self.hidden)

    def activation_elements(self, shape: Shape) -> int:
        tokens, width = math.prod(shape[:-1]), shape[-1]
        room = self.capacity * self.k * tokens
        return int(room * (3 * width + 2 * self.hidden)) + tokens * (width + 2 * self.experts)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        xp, width = self.ops.xp, x.shape[-1]
        rows = x.reshape(-1, width)
        routes = self._route(rows, train=train)
        token = xp.tile(xp.arange(len(rows)), self.k)
        inbox = self._scatter(rows[token], routes)
        outputs, step = self._run_experts(self.to_experts(inbox))
        expert_outputs = self._gather(self.from_experts(outputs, routes.room), routes)
        picked = xp.take_along_axis(routes.shares, routes.choice, axis=1).T.reshape(-1, 1)
        picked = picked.astype(x.dtype, copy=False)
        y = self.workspace.get("y", rows.shape, x.dtype)
        y[...] = (picked * expert_outputs).reshape(self.k, len(rows), width).sum(axis=0)

        def backward(dy: Array) -> Array | None:
            dy_per_choice = dy.reshape(rows.shape)[token]
            dpicked = (dy_per_choice * expert_outputs).sum(axis=1).reshape(self.k, len(rows))
            dinbox = step(self.to_experts(self._scatter(picked * dy_per_choice, routes)))
            dx = self.workspace.passing("dx", rows.shape, x.dtype)
            back = self._gather(self.from_experts(dinbox, routes.room), routes)
            dx[...] = back.reshape(self.k, len(rows), width).sum(axis=0)
            drouted = self._route_back(rows, routes, dpicked, len(x))
            if not self.needs_input_gradient:
                return None
            self.ops.add(dx, drouted, dx, relu=False)
            return dx.reshape(x.shape)

        return y.reshape(x.shape), backward

    def to_experts(self, inbox: Array) -> Array:
        """Send the routed tokens (experts, capacity, width) to the ranks that hold the experts."""
        return inbox

    def from_experts(self, outputs: Array, room: int) -> Array:
        """Send the expert outputs back to the ranks that own the tokens; undoes `to_experts`."""
        return outputs

    def agree_on_room(self, room: int) -> int:
        """Return the expert capacity: how many tokens each rank may send to each expert."""
        return room

    def _route(self, rows: Array, *, train: bool) -> Routes:
        xp, count = self.ops.xp, len(rows)
        logits = self.workspace.get("logits", (count, self.experts), rows.dtype)
        router = self.value("router.weight").astype(rows.dtype, copy=False)
        self.ops.dense_forward(rows, router, None, logits, relu=False)
        probabilities: Any = self.workspace.get("shares", logits.shape, rows.dtype)
        self.ops.softmax_forward(logits, probabilities, log=False)
        # CuPy 14.2 cannot sort bfloat16.
        scores = probabilities.astype(accumulator(rows.dtype), copy=False)
        choice = xp.argsort(-scores, axis=1)[:, : self.k]
        flat = choice.T.reshape(-1)
        chosen = flat[:, None] == xp.arange(self.experts)
        loads = chosen.sum(axis=0)
        # Position of each assignment in its expert's queue; first choices are queued first.
        place = (xp.cumsum(chosen, axis=0) - 1)[xp.arange(len(flat)), flat]
        limit = math.ceil(self.capacity * self.k * count / self.experts)
        if not train:
            limit = int(loads.max()) if count else 0
        room = self.agree_on_room(max(limit, 1))
        slots = xp.where(place < limit, flat * room + place, self.experts * room)
        busy = loads / max(len(flat), 1)
        if train and self.average is not None:
            self.average(busy)
        return Routes(probabilities, choice, slots, busy, room)

    def _scatter(self, rows: Array, routes: Routes) -> Array:
        """Copy the row of each token-to-expert assignment into a buffer (experts, room, width)."""
        size = self.experts * routes.room
        inbox: Array = self.ops.xp.zeros((size + 1, rows.shape[1]), rows.dtype)
        inbox[routes.slots] = rows
        return inbox[:size].reshape(self.experts, routes.room, -1)

    def _gather(self, outputs: Array, routes: Routes) -> Array:
        """Return the expert output for each token-to-expert assignment; zeros if it was dropped."""
        flat = outputs.reshape(self.experts * routes.room, -1)
        empty = self.ops.xp.zeros((1, flat.shape[1]), flat.dtype)
        rows: Array = self.ops.xp.concatenate([flat, empty])[routes.slots]
        return rows

    def _run_experts(self, x: Array) -> tuple[Array, Callable[[Array], Array]]:
        """Apply each local expert to its rows of x (local experts, rows, width)."""
        xp, ops = self.ops.xp, self.ops
        names = ("up.weight", "up.bias", "down.weight", "down.bias")
        up, up_bias, down, down_bias = (self.value(name) for name in names)
        before = xp.empty((*x.shape[:2], self.hidden), x.dtype)
        hidden, y = xp.empty_like(before), xp.empty_like(x)
        for e in range(len(x)):
            ops.dense_forward(x[e], up[e], up_bias[e], before[e], relu=False)
        ops.act_forward(before, hidden, ACTIVATION)
        for e in range(len(x)):
            ops.dense_forward(hidden[e], down[e], down_bias[e], y[e], relu=False)

        def backward(dy: Array) -> Array:
            dup, dup_bias, ddown, ddown_bias = (self.gradient(name) for name in names)
            dhidden = xp.empty_like(hidden)
            dx: Array = xp.empty_like(x)
            for e in range(len(x)):
                ops.dense_backward(hidden[e], down[e], dy[e], ddown[e], ddown_bias[e], dhidden[e])
            ops.act_backward(dhidden, before, hidden, dhidden, ACTIVATION)
            for e in range(len(x)):
                ops.dense_backward(x[e], up[e], dhidden[e], dup[e], dup_bias[e], dx[e])
            return dx

        return y, backward

    def _route_back(self, rows: Array, routes: Routes, dpicked: Array, samples: int) -> Array:
        """Backpropagate through the router, including the load-balancing loss."""
        xp, count = self.ops.xp, max(len(rows), 1)
        dshares = xp.zeros(routes.shares.shape, rows.dtype)
        tokens = xp.arange(len(rows))
        for index in range(self.k):
            dshares[tokens, routes.choice[:, index]] += dpicked[index]
        # Load-balancing loss: experts * sum(fraction of tokens * mean router probability).
        weight = self.balance * self.runtime.sample_weight * samples if self.balance else 0.0
        dshares += (weight * self.experts / count * routes.busy).astype(rows.dtype)
        dlogits = xp.empty_like(dshares)
        self.ops.softmax_backward(dshares, routes.shares, dlogits, log=False)
        drows = self.workspace.get("drouted", rows.shape, rows.dtype)
        router = self.value("router.weight").astype(rows.dtype, copy=False)
        self.ops.dense_backward(rows, router, dlogits, self.gradient("router.weight"), None, drows)
        return drows
