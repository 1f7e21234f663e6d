"""Time workloads in PyTorch: python -m scripts.bench.gpu.torch_peer [--small] NAME...

The scaled samples stay on the GPU, and AdamW is fused. Convolutions are autotuned and channels
last, and 16-bit workloads use TF32 for their remaining float32 matmuls. Dense networks are also
timed with eight steps in each CUDA graph, and the others with `torch.compile`.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable
from dataclasses import replace

import torch
from torch import nn

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.models import MODELS
from mpidl.nn import Model
from scripts.bench.gpu.workloads import (
    RATE,
    Workload,
    find_workload,
    report,
    time_rounds,
    wait_for_turn,
)
from scripts.bench.step.torch_models import twin

IS_SMALL = "--small" in sys.argv
DEVICE = "cpu" if IS_SMALL else "cuda"
GRAPH_STEPS = 8
MAX_EAGER_STEPS = 256  # of a round
Loss = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


def build_network(workload: Workload) -> nn.Module:
    if workload.is_dense:
        widths = [*workload.shape, *workload.options["hidden"]]
        pairs = itertools.pairwise(widths)
        hidden = [layer for pair in pairs for layer in (nn.Linear(*pair), nn.SiLU())]
        return nn.Sequential(*hidden, nn.Linear(widths[-1], workload.outputs)).to(DEVICE)
    if workload.model == "gpt":  # users pad the vocabulary for the tensor cores
        workload = replace(workload, outputs=workload.outputs + -workload.outputs % 64)
    layers = MODELS[workload.model](workload.shape, workload.outputs, **workload.options)
    model = Model(layers, workload.shape, NumpyOps())
    model.parameters.initialize(0)
    network = twin(model).to(DEVICE)
    if len(workload.shape) == 3 and not workload.is_regression:
        network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    return network


class Training:
    """The network, the optimizer and the samples of a workload."""

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.network = build_network(workload)
        self.optimizer = torch.optim.AdamW(
            self.network.parameters(),
            RATE,
            fused=DEVICE == "cuda" and workload.model != "fno",  # it has complex weights
            capturable=DEVICE == "cuda" and workload.is_dense,
        )
        x, y = (torch.from_numpy(array).to(DEVICE) for array in workload.draw())
        self.x = x / 255 if x.dtype == torch.uint8 else x
        self.y = y if workload.is_regression else y.long()

    def loss(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        is_half = self.workload.precision == "bfloat16"
        with torch.autocast(DEVICE, torch.bfloat16, enabled=is_half):
            outputs = self.network(x.permute(0, 3, 1, 2) if x.ndim == 4 else x)
            if self.workload.is_regression:
                return nn.functional.mse_loss(outputs, y.permute(0, 3, 1, 2) if y.ndim == 4 else y)
            if self.workload.model == "gpt":
                outputs, y = outputs.flatten(0, 1), y.flatten()
            return nn.functional.cross_entropy(outputs, y)

    def draw_rows(self, steps: int) -> torch.Tensor:
        return torch.randint(len(self.x), (steps, self.workload.batch), device=DEVICE)

    def take_steps(self, loss: Loss, order: torch.Tensor) -> None:
        for rows in order:
            self.optimizer.zero_grad()
            loss(self.x[rows], self.y[rows]).backward()
            self.optimizer.step()

    def time(self, loss: Loss) -> list[float]:
        steps = min(self.workload.steps, MAX_EAGER_STEPS)
        return time_rounds(lambda: (self.take_steps(loss, self.draw_rows(steps)), wait()), steps)

    def time_graph(self) -> list[float]:
        order, graph = self.draw_rows(GRAPH_STEPS), torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            self.take_steps(self.loss, order)
        launches = self.workload.steps // GRAPH_STEPS // 4

        def take_round() -> None:
            for rows in self.draw_rows(launches * GRAPH_STEPS).split(GRAPH_STEPS):
                order.copy_(rows)
                graph.replay()
            wait()

        return time_rounds(take_round, launches * GRAPH_STEPS)


def wait() -> None:
    if DEVICE == "cuda":
        torch.cuda.synchronize()


def main() -> None:
    names = [name for name in sys.argv[1:] if name != "--small"]
    trainings = {name: Training(find_workload(name, small=IS_SMALL)) for name in names}
    torch.backends.cudnn.benchmark = True
    is_half = all(each.workload.precision == "bfloat16" for each in trainings.values())
    torch.backends.cudnn.allow_tf32 = torch.backends.cuda.matmul.allow_tf32 = is_half
    compiled: dict[str, Loss] = {}
    for name, training in trainings.items():
        if not training.workload.is_dense and not IS_SMALL:
            try:
                loss = torch.compile(training.loss, dynamic=False)
                training.take_steps(loss, training.draw_rows(2))
                compiled[name] = loss
            except Exception as error:  # the eager time is still worth having
                print(f"TEXT torch.compile fails for {name}: {type(error).__name__}")
    torch.cuda.empty_cache()
    wait_for_turn()
    for name, training in trainings.items():
        report(name, "eager", training.time(training.loss))
        if name in compiled:
            report(name, "compiled", training.time(compiled[name]))
        elif training.workload.is_dense and not IS_SMALL:
            report(name, "graph", training.time_graph())


if __name__ == "__main__":
    main()
