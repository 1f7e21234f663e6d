"""Gossip SGD: after each step, a rank averages its parameters with a few neighbors."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from mpidl.collectives import Group
from mpidl.collectives.dispatch import exchange_by_nccl, goes_by_nccl
from mpidl.collectives.transfer import transfer_all
from mpidl.comm import objects
from mpidl.comm.activity import CollectiveCall
from mpidl.comm.context import Context
from mpidl.comm.transport import array_module, host_view
from mpidl.nn import FlatParameters
from mpidl.optim import RunState
from mpidl.options import Section
from mpidl.sync.node_levels import NodeLevels
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.averaging import RECIPE_WARMUP, ParameterAveraging
from mpidl.sync.synchronous.strategy import Update
from mpidl.sync.topology import GraphOptions, MixingWeights

TAG = 1  # of messages
MEET = 16  # steps between checks of whether a rank has failed
Messages = Sequence[tuple[Any, int]]  # (array, peer)


class Gossip(ParameterAveraging):
    """Decentralized SGD over a communication graph (D-PSGD: Lian et al., 2017).

    With push-sum, edges are directed and a per-rank weight removes the resulting bias (SGP: Assran
    et al., 2019).

    Attributes:
        graph: The communication graph, of nodes with `sync.by_node` and otherwise of ranks.
        exchanges: Number of gossip rounds done; selects the edges of a time-varying graph.
        weight: The push-sum weight of this rank.
    """

    class Options(GraphOptions, frozen=True):
        """Options of gossip.

        Attributes:
            graph: Communication topology (see docs/reference/strategies.md).
            push_sum: Send along directed edges, corrected by push-sum weights (SGP).
        """

        push_sum: bool = False

    options: Options

    @classmethod
    def _recipe_warmup(cls, options: Section) -> float | None:
        return RECIPE_WARMUP

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Also check that the graph connects all ranks."""
        super().check(options, run)
        options.check_ranks(run.ranks)

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        directed = self.options.push_sum
        has_levels = 1 < self.group.node_count < context.size and not self.by_node_obstacle
        self._levels = NodeLevels(self.group) if self.run.by_node and has_levels else None
        members = context.size if self._levels is None else self.group.node_count
        self._link_bytes = 0  # that this rank has sent to other nodes
        self.graph = self.options.build(members, self.run.seed, directed=directed)
        self._start_step = self.run.warmup_steps
        self.count = 0
        self.exchanges = 0
        self.weight = 1.0
        self._inbox: Any = np.empty((0, 0), parameters.dtype)

    @property
    def by_node_obstacle(self) -> str:
        """Return why nodes cannot take the place of ranks in the graph, or ""."""
        if self.options.graph == "custom":
            return "the edges of a custom graph connect ranks"
        if self.parameters.ops.xp is not np or self.run.mixed:
            return "the parameters are on GPUs"
        if len(set(Counter(self.group.nodes).values())) > 1:
            return "the nodes have different numbers of ranks"
        return ""

    def _set_warmup_steps(self, steps: int) -> None:
        super()._set_warmup_steps(steps)
        self._start_step = steps

    def step(self, scalars: StepScalars, update: Update) -> StepScalars:
        self.count += 1
        if self.count <= self._start_step:
            return self._averaged_step(scalars, update)
        self._local_step(scalars, update, self.count)
        if self.count % self.options.period == 0:
            self._mix()
        return self.meet(scalars) if self.count % MEET == 0 else self.remember(scalars)

    @property
    def reduces_gradients(self) -> bool:
        """Return whether gradients are still averaged in every step, as during the warmup."""
        return bool(self._start_step) and self.count <= self._start_step

    def _mix(self) -> None:
        """Replace the parameters with a weighted average of this rank's and its neighbors'."""
        if (levels := self._levels) is None:
            self._mix_among(self.group)
        else:
            levels.combine(self.parameters.values, self._mix_among, "mean", "parameters")
            if self.options.push_sum:
                self.weight = objects.bcast(levels.node.comm, self.weight, float)
        self.exchanges += 1

    def _mix_among(self, group: Group) -> None:
        mixing = self.graph.mixing(group.rank, self.exchanges)
        values = self.parameters.values
        if group.size > 1 and goes_by_nccl(values, group):
            call = CollectiveCall("gossip", values, "mean", "parameters")
            self._exchange(values, mixing, partial(exchange_by_nccl, call, group))
        elif mixing.sends or mixing.receives:
            with group.during("gossip", values, "mean", "parameters"), host_view(values) as host:
                self._exchange(host, mixing, partial(_transfer, group))
        size, own = values.nbytes + values.itemsize, group.nodes[group.rank]
        self.sent += len(mixing.sends) * size
        self._link_bytes += size * sum(group.nodes[dest] != own for dest, _ in mixing.sends)

    def _exchange(
        self, values: Any, mixing: MixingWeights, transfer: Callable[[Messages, Messages], None]
    ) -> None:
        """Mix the host or device array `values` in place with the neighbors' parameters.

        With w = edge weight * push-sum weight, each message holds (w * parameters, w).
        """
        xp = array_module(values)
        if len(self._inbox) < len(mixing.receives):
            self._inbox = xp.empty((len(mixing.receives), values.size + 1), values.dtype)
        receives = [(self._inbox[index], peer) for index, peer in enumerate(mixing.receives)]
        sends = []
        for dest, weight in mixing.sends:
            message = xp.empty(values.size + 1, values.dtype)
            xp.multiply(values, values.dtype.type(weight * self.weight), out=message[:-1])
            message[-1:] = weight * self.weight
            sends.append((message, dest))
        transfer(sends, receives)
        if not sends and not receives:
            return
        total = mixing.own * self.weight
        values *= values.dtype.type(total)
        for message, _ in receives:
            values += message[:-1]
            total += float(message[-1])  # on a GPU, the only number that the host reads
        values *= values.dtype.type(1 / total)
        self.weight = total if self.options.push_sum else 1.0

    def combine(self) -> None:
        """Average the replicas, using the push-sum weights if enabled."""
        self.average(self.weight if self.options.push_sum else None)
        self.weight = 1.0

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return the strategy's state, including the counters and this rank's push-sum weight."""
        state = super().state()
        state.set_numbers(count=self.count, exchanges=self.exchanges)
        if self.replicas_differ:
            state.own["weight"] = np.array([self.weight])
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        if self._start_step and self.optimizer is not None:  # if the run had another strategy
            self.count = self.optimizer.count
        self.count = int(state.take_number("count", self.count))
        self.exchanges = int(state.take_number("exchanges", self.exchanges))
        self.weight = state.take_number("weight", 1.0)

    def report(self) -> dict[str, Any]:
        report = super().report() | {
            "exchanges": self.exchanges,
            "spectral_gap": self.graph.spectral_gap(),
        }
        if self.group.node_count > 1:
            local = self._link_bytes if self.group.nodes[self.group.rank] == 0 else 0
            report["link_bytes"] = sum(self.context.allgather_object(local, int))
        return report


def _transfer(group: Group, sends: Messages, receives: Messages) -> None:
    transfer_all(group, receives, sends, TAG)
