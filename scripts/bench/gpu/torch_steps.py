"""The same training steps by PyTorch: what it asks of a device, and how long that takes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from mpidl.nn import Model
from mpidl.sync import StepScalars
from scripts.bench.gpu.steps import MOMENTUM, RATE, Example, draw
from scripts.bench.step.torch_models import twin

# They look at memory in another way, or allocate it, and launch nothing
VIEWS = {
    "alias", "as_strided", "detach", "empty", "empty_like", "empty_strided", "expand",
    "expand_as", "lift_fresh", "new_empty", "new_empty_strided", "permute", "reshape",
    "resize_", "result_type", "select", "slice", "split", "split_with_sizes", "squeeze", "t",
    "transpose", "unbind", "unflatten", "unsqueeze", "view", "view_as", "view_as_complex",
    "view_as_real", "_reshape_alias", "_unsafe_view", "item", "is_nonzero",
    "_local_scalar_dense", "real", "imag",
}  # fmt: skip


class TorchSession:
    """The counterpart of `Session`, with the settings that make PyTorch fastest.

    These are autotuned cuDNN convolutions, channels-last images, TF32 for the remaining float32
    matmuls, a fused optimizer, and optionally `torch.compile` of the model with its loss.
    """

    def __init__(
        self,
        example: Example,
        model: Model,
        device: str,
        dtype: torch.dtype,
        *,
        compiled: bool = False,
    ) -> None:
        on_gpu = device != "cpu"
        if on_gpu:
            torch.backends.cudnn.benchmark = True
            torch.set_float32_matmul_precision("high")
        self._example = example
        self._device = device
        self._dtype = dtype
        self._network = twin(model).to(device)
        if len(example.shape) == 3 and not example.regression:
            self._network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        how: dict[str, Any] = {"fused": True} if on_gpu else {"foreach": True}
        self._optimizer = torch.optim.SGD(self._network.parameters(), RATE, MOMENTUM, **how)
        batch = map(torch.from_numpy, draw(example, model))
        self._x, self._y = (tensor.pin_memory() if on_gpu else tensor for tensor in batch)
        self._loss = torch.compile(self._forward, dynamic=False) if compiled else self._forward

    def _forward(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        if x.ndim == 4:
            x = x.permute(0, 3, 1, 2)  # stays as it is in memory: channels last
        with torch.autocast(self._device, self._dtype, enabled=self._dtype != torch.float32):
            outputs = self._network(x)
            if self._example.regression:
                return torch.nn.functional.mse_loss(outputs, y.permute(0, 3, 1, 2))
            if len(self._example.shape) == 1:
                outputs, y = outputs.flatten(0, 1), y.flatten()
            return torch.nn.functional.cross_entropy(outputs, y)

    def _stage(self, samples: int | None) -> list[torch.Tensor]:
        return [part[:samples].to(self._device, non_blocking=True) for part in (self._x, self._y)]

    def train(self, samples: int | None = None) -> Callable[[], StepScalars]:
        """Enqueue a step on the first `samples` of the batch; the result waits for its loss."""
        self._optimizer.zero_grad()
        loss = self._loss(*self._stage(samples))
        loss.backward()
        self._optimizer.step()
        host = loss.detach().to("cpu", non_blocking=True)
        copied = None if self._device == "cpu" else torch.cuda.current_stream().record_event()

        def read() -> StepScalars:
            if copied is not None:
                copied.synchronize()
            return StepScalars(loss=float(host), count=1)

        return read

    def validate(self) -> float:
        """Return the mean loss of the batch."""
        self._network.eval()
        with torch.no_grad():
            loss = float(self._loss(*self._stage(None)))
        self._network.train()
        return loss


def count(step: Callable[[], Any]) -> int:
    """How many operations that launch something PyTorch runs in a step, from its own trace.

    On a GPU each is a kernel or more. An operation on a list of tensors counts as one.
    """
    step()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as traced:
        step()
    return sum(_launches(event) for event in traced.events() if event.cpu_parent is None)


def _launches(event: Any) -> int:
    name = event.name.removeprefix("aten::")
    if name in VIEWS:
        return 0
    if name.startswith("_foreach"):
        return 1
    inner = sum(_launches(child) for child in event.cpu_children)
    return inner or int(event.name.startswith("aten::"))
