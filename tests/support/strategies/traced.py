"""Runs an asynchronous strategy on thread ranks, with gradients that can be traced.

Update number n has the gradient -1 in element n, and 0 elsewhere. With plain SGD, the parameters of
a pass then show which updates it includes, and with what weight.
"""

import random
from dataclasses import dataclass, field

import numpy as np

import mpidl
from mpidl import optim
from mpidl.comm.resources import RunResources
from mpidl.nn import FlatParameters
from mpidl.nn.rows import SparseTables, TableRows
from mpidl.nn.specs import ParameterSpec
from mpidl.sync import STRATEGIES, RunInfo, StepScalars
from tests.support.thread_nodes import on_nodes

TABLES = {"users": (7, 2), "items": (5, 3)}


def build_parameters(length, rank=0, has_tables=False, backend="numpy"):
    """Return float64 parameters whose initial values depend on the rank."""
    specs = [ParameterSpec("traced", (length,))]
    if has_tables:
        specs += [ParameterSpec(name, shape) for name, shape in TABLES.items()]
        specs.insert(2, ParameterSpec("between", (3,)))
    parameters = FlatParameters(specs, mpidl.create_ops(backend), np.float64)
    parameters.values[...] = parameters.ops.to_device(np.arange(parameters.length) % 5 + rank + 1.0)
    if has_tables:
        slots = {name: parameters.slots[name] for name in TABLES}
        parameters.tables = SparseTables(slots, parameters.length)
    return parameters


def start_strategy(name, options, parameters, context, optimizer=optim.SGD, run=None, **rule):
    kind = STRATEGIES[name]
    info = RunInfo(ranks=context.size, **run or {})
    strategy = kind(parameters, context, kind.Options(**options), info)
    strategy.optimizer = optimizer(strategy.shard, parameters.ops, **rule)
    strategy.start()
    return strategy


@dataclass
class TracedStep:
    """`clock` counts the rank's earlier steps of the epoch; `seen` is the change of its weights."""

    index: int
    epoch: int
    rank: int
    clock: int
    ticket: int
    seen: np.ndarray
    gradient: np.ndarray
    has_finished: bool = False


@dataclass
class TracedRun:
    """A run of three epochs, in each of which another worker is slow.

    Attributes:
        on_step: Called with the strategy and the step, after its update. True ends the rank's loop.
        ended, synchronized: By (epoch, rank), the change of the weights at these points.
    """

    name: str
    nodes: tuple
    options: dict = field(default_factory=dict)
    seed: int = 0
    threads: bool = True
    lengths: tuple = (4, 6, 5)  # steps of each epoch per worker
    delays: tuple = (0.001, 0.02)  # seconds per pass of the fast workers and of the slow one
    latency: float = 0.002
    has_tables: bool = False
    on_epoch: object = lambda strategy, epoch: None
    on_step: object = lambda strategy, step: False

    def __post_init__(self):
        self.workers = len(self.nodes) - self.options.get("servers", "server" in self.name)
        self.length = sum(self.lengths) * self.workers
        self.initial = build_parameters(self.length, 0, self.has_tables).values
        self.steps, self.ended, self.synchronized = [], {}, {}
        self._rng = random.Random(self.seed)
        network = {"threads": self.threads, "piece": self.seed % 2 * 200, "latency": self.latency}
        self.reports = on_nodes(self.nodes, self._train, self.seed, **network)

    def of_epoch(self, epoch):
        return [step for step in self.steps if step.epoch == epoch]

    def _train(self, context):
        parameters = build_parameters(self.length, context.rank, self.has_tables)
        resources = RunResources()
        with resources.collect():
            strategy = start_strategy(self.name, self.options, parameters, context, momentum=0)
        for epoch, length in enumerate(self.lengths):
            self.on_epoch(strategy, epoch)
            context.comm.job.sleep(self._rng.choice([0, 0.003]))
            strategy.begin_epoch(length * self.workers)
            has_thread = self.threads and (any(self.nodes) or "overlap" in self.options)
            assert context.rank >= self.workers or strategy._engine.is_open == has_thread
            strategy.serve()
            for clock, ticket in enumerate(iter(strategy.next_step, None)):
                if self.on_step(strategy, self._take_step(strategy, epoch, clock, ticket)):
                    break
            strategy.end_epoch()
            assert not strategy._engine.is_open
            self.ended[epoch, context.rank] = parameters.values - self.initial
            strategy.synchronize()
            self.synchronized[epoch, context.rank] = parameters.values - self.initial
        assert strategy.has_identical_parameters(True)
        assert not strategy.has_identical_parameters(False)
        assert strategy.meet(StepScalars(count=2)).count == 2 * context.size
        report = strategy.report() | {"state": strategy.state(), "count": strategy.optimizer.count}
        resources.free()
        context.barrier()
        assert not context.comm.job.communicators
        return report

    def _take_step(self, strategy, epoch, clock, ticket):
        parameters, rank = strategy.parameters, strategy.context.rank
        gradient = np.zeros(parameters.length)
        self._use_rows(parameters.tables, gradient)
        index = len(self.steps)
        gradient[index] = -1
        seen = parameters.values - self.initial
        self.steps.append(step := TracedStep(index, epoch, rank, clock, ticket, seen, gradient))
        strategy.context.comm.job.sleep(self.delays[rank == (epoch + self.seed) % self.workers])
        for start, stop in parameters.tables.dense_ranges:
            parameters.gradients[start:stop] = gradient[start:stop]
        step.has_finished = True
        strategy.apply_gradients(self.workers, strategy.optimizer.step)
        return step

    def _use_rows(self, tables, gradient):
        """Look up no rows, a few rows in two calls, or (rarely) the whole table."""
        tables.gradients = {}
        for name in tables.slots:
            table = tables.view(name, gradient)
            ids = np.array(self._rng.choices(range(len(table)), k=self._rng.randrange(5)), int)
            is_whole = name == "items" and self._rng.random() < 0.1
            if tables.fetch is not None:
                for part in (ids[:2], ids[1:], *[None] * is_whole):
                    tables.fetch(name, part)
            if is_whole or ids.size:
                index = slice(None) if is_whole else np.unique(ids)
                table[index] = -1 - np.arange(table[index].size).reshape(table[index].shape)
                rows = TableRows(None if is_whole else index, table[index].copy())
                tables.gradients[name] = rows
