"""Decides, on all ranks together, whether work runs eagerly, is captured, or is replayed.

Two rules keep a run within the memory that its eager steps need, and within NCCL's contract:

* Temporaries of graphs are in a memory pool that eager work cannot use. The graphs are therefore
  dropped before an eager step, an evaluation or a checkpoint, unless their pool is negligible.
* All ranks must capture a collective together, and replay graphs of the same capture. Each step
  therefore begins with a small all-reduce on the host, which overlaps the previous step's kernels.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import numpy as np

from mpidl.base.log import logger
from mpidl.collectives import Group, all_reduce
from mpidl.nn import Forward, FrameLoss, Loss, Model
from mpidl.nn.runtime import Activations
from mpidl.task.distill import DistilledLoss

T = TypeVar("T")
MAX_GRAPHS = 8  # two input buffers each for a full batch, the last batch, and a few loss scales


@dataclass(frozen=True)
class CapturedGraph:
    """A CUDA graph.

    Attributes:
        key: Identifies the buffers and arguments that the graph has captured on this rank.
        activations: The memory that every launch overwrites.
        result: The return value of the captured work.
    """

    key: Hashable
    replay: Callable[[], None]
    activations: Activations
    result: Any


class GraphCache:
    """The CUDA graphs of a model.

    Work runs eagerly the first time that its key occurs, which compiles kernels and sizes the
    workspaces. It is captured the second time, and replayed from then on.

    Args:
        group: The ranks whose collectives the work contains. All methods but `clear` are then
            collective. None if the work does not communicate.

    Attributes:
        graphs: The graphs in the order of their capture, which is the same on all ranks.
    """

    def __init__(self, model: Model, group: Group | None = None) -> None:
        self.graphs: list[CapturedGraph] = []
        self._model = model
        self._group = group
        self._warm_keys: set[Hashable] = set()
        self._allocations = model.ops.allocations  # after the last eager run
        self._is_stale = False  # whether the graphs of this rank must not be replayed
        self._has_failed = False
        self._is_registered = False

    def run(self, key: Hashable, work: Callable[[], T], times: int = 1) -> T:
        """Run `work` or replay its graph this many times, and return the result of `work`."""
        while (graph := None if self._has_failed else self._find_or_capture(key, work)) is None:
            result = self._run_eagerly(key, work)
            if not (times := times - 1):
                return result
        graph.activations.uses += 1  # invalidates a pending backward pass in the same memory
        for _ in range(times):
            graph.replay()
        if self._group is not None:
            self._group.launched("training step")
        return cast(T, graph.result)

    def skip(self) -> None:
        """Take the place of `run` on a rank whose step has failed. All ranks then run eagerly."""
        if not self._has_failed:
            self._find_or_capture(None, None)

    def make_room(self) -> None:
        """Return the memory of the graphs, unless it is negligible on all ranks."""
        if not self._has_failed and not all(self._minimum(self._model.ops.has_small_graphs())):
            self._drop()

    def clear(self) -> None:
        """Destroy this rank's graphs. The other ranks follow in their next step."""
        self._is_stale = True
        self.graphs.clear()

    def _drop(self) -> None:
        if self.graphs:
            self.graphs.clear()
            self._model.ops.trim_memory()
        self._is_stale = False

    def _minimum(self, *values: int) -> list[int]:
        """Return the minimum of each value over the ranks."""
        message = np.array(values, np.int32)
        if self._group is not None and self._group.size > 1:
            all_reduce(message, comm=self._group, op="min", name="choice of a CUDA graph")
        minima: list[int] = message.tolist()
        return minima

    def _find_or_capture(
        self, key: Hashable, work: Callable[[], Any] | None
    ) -> CapturedGraph | None:
        """Return the graph that all ranks launch, or None if all run eagerly."""
        if self._model.ops.allocations != self._allocations:  # a workspace has moved
            self._is_stale = True
            self._warm_keys.clear()
        matches = [graph.key == key for graph in self.graphs]
        matches += [False] * (MAX_GRAPHS - len(matches))
        are_valid, is_warm, *common = self._minimum(
            not self._is_stale, key in self._warm_keys, *matches
        )
        if are_valid and any(common):
            return self.graphs[common.index(True)]
        if not are_valid or (is_warm and len(self.graphs) == MAX_GRAPHS):
            self._drop()
        if is_warm:
            assert work is not None
            return self._capture(key, work)
        self.make_room()
        return None

    def _run_eagerly(self, key: Hashable, work: Callable[[], T]) -> T:
        ops = self._model.ops
        before = ops.allocations
        result = work()
        self._is_stale |= ops.allocations != before
        self._allocations = ops.allocations
        if len(self._warm_keys) >= MAX_GRAPHS:
            self._warm_keys.clear()
        self._warm_keys.add(key)
        return result

    def _capture(self, key: Hashable, work: Callable[[], Any]) -> CapturedGraph | None:
        """Capture `work` without running it. Return None unless all ranks succeed."""
        ops = self._model.ops
        rank, size = (0, 1) if self._group is None else (self._group.rank, self._group.size)
        results = []
        problem = ""
        try:
            replay = ops.capture_only(lambda: results.append(work()))
            self.graphs.append(
                CapturedGraph(key, replay, self._model.runtime.activations, results.pop())
            )
            del replay  # `_drop` must find the last reference
        except Exception as error:  # an error of the work itself recurs in the eager run
            problem = f"{type(error).__name__}: {error}"
        # A workspace that has grown during the capture may overlap the temporaries of other graphs.
        first_failed, has_same_memory = self._minimum(
            rank if problem else size, ops.allocations == self._allocations
        )
        if first_failed == rank:
            log_eager(problem)
        self._has_failed = first_failed < size
        if self._has_failed or not has_same_memory:
            self._drop()
            return None
        if self._group is not None and not self._is_registered:
            self._is_registered = True
            self._group.captured(self.clear)
        return self.graphs[-1]


def find_capture_obstacle(model: Model, loss: Loss, through: Forward) -> str:
    """Return why a CUDA graph cannot capture the passes of a model, or ""."""
    if isinstance(loss, DistilledLoss):
        return "task.distill runs a teacher in each step"
    if through is not model and not getattr(through, "capturable", False):
        name = type(through).__name__
        return f"task.name wraps the model in {name}, which does not set capturable = True"
    if not model.capturable:
        layers = [layer.name for layer in model.walk() if not layer.capturable]
        return f"the layer {layers[0]} cannot be captured" if layers else "the model is excluded"
    if isinstance(loss, FrameLoss) and not loss.frame.capturable:
        loss = loss.frame  # the one that the user has chosen
    return "" if loss.capturable else f"the loss {type(loss).__name__} cannot be captured"


def log_eager(reason: str) -> None:
    """Log why training steps are not captured."""
    logger.notice(f"no CUDA graphs ({reason}): kernels run eagerly")


def located(array: Any) -> tuple[int, tuple[int, ...]]:
    """Return the device address and shape of an array; a CUDA graph is valid only for these."""
    return array.data.ptr, array.shape
