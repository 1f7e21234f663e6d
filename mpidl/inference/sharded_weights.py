"""Inference with a PyTorch module whose weights are sharded over ranks, as in ZeRO stage 3.

Each rank remains an ordinary predictor with its own batches. When an operation reads a weight, the
rank requests an all-gather from its group. The others join it with their own next request, or while
they wait at the end of a `fail_together` block. Ranks may therefore run any number of passes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from mpidl import checkpoint as ckpt
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.inference.loading import load_module
from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions
from mpidl.modeling.build import connect_shards
from mpidl.models.custom import is_in_pytorch
from mpidl.nn import Model
from mpidl.nn.torch.device import TorchDevice, device_of
from mpidl.nn.torch.external import ExternalWeights
from mpidl.nn.torch.sharded.construction import ConstructionPager
from mpidl.nn.torch.sharded.requests import ShardingProtocol, sharding_modules
from mpidl.task import regrid
from mpidl.usercode.construction import constructing

BUCKET_MIB = 4.0  # a rank keeps two such buckets of gathered weights, or one larger tensor
LOADING = "sharding the weights for inference"


@dataclass(frozen=True, kw_only=True)
class ShardServingContext(Context):
    """A context whose ranks serve their shards until all have left a `fail_together` block."""

    plain: Context
    requests: ShardingProtocol

    def raise_on_all(self, error: Exception | None, activity: str) -> None:
        self.requests.barrier()
        super().raise_on_all(error, activity)

    def select(self, color: int) -> Context:
        return self.plain.select(color)

    def alone(self) -> Context:
        return self.plain.alone()


class _GatheringDevice(TorchDevice):
    """A device in whose `working` context sharded weights can be read, from any thread."""

    def __init__(self, device: TorchDevice, weights: ExternalWeights) -> None:
        self._device, self._weights, self.kind = device, weights, device.kind

    @property
    def generators(self) -> tuple[Any, ...]:
        return self._device.generators

    def send(self, tensor: Any, *, copy: bool = False) -> Any:
        return self._device.send(tensor, copy=copy)

    @contextmanager
    def working(self) -> Iterator[None]:
        with self._device.working(), self._weights.pages.active("running the module"):
            yield


class ShardedPredictor(Predictor):
    """A `Predictor` that holds 1 / `ranks` of each large parameter of a module. Collective.

    Args:
        ranks: The size of a group of consecutive ranks that together hold one copy of the weights.

    Attributes:
        context: Use this context from now on. Within its `fail_together` blocks, a rank may run any
            passes. Outside of them, all ranks must run the same passes.

    Raises:
        ConfigError: `ranks` does not divide the rank count, or the model does not run in PyTorch.
    """

    def __init__(
        self,
        path: Path | str,
        context: Context,
        ranks: int,
        *,
        backend: str = "auto",
        options: ModelOptions | None = None,
    ) -> None:
        if context.size % ranks:
            what = f"the number of ranks ({context.size}) must be a multiple of shard={ranks}"
            remedy = f"start {ranks} ranks, or a multiple of that"
            raise ConfigError(what, option="--parallel", remedy=remedy, agreed=True)
        requests = connect_shards(context.select(context.rank // ranks), BUCKET_MIB)
        self._pager = requests.pager = ConstructionPager(requests)
        with sharding_modules(requests), constructing(shards_all=True):
            super().__init__(path, context, backend=backend, options=options)
        if self.has_run:
            self._weights = self.model.parameters.external
        requests.keep_serving()
        self.context = ShardServingContext(**vars(context), plain=context, requests=requests)

    def _open_module(self) -> Any:
        pager, device = self._pager, device_of(self.ops)
        load = partial(load_module, self._source, self.options, self.config.model)
        with pager.requests.failing_together(LOADING), device.working():
            module = pager.construct(load)
            initial = pager.release(module, device.kind)
            self._weights = ExternalWeights(initial, "", device, pager.requests)
            self._weights.take(initial, pager.read)
            self._weights.attach(module)
        return module.eval()

    def _build_model(self) -> Model:
        with self._pager.requests.failing_together(LOADING):
            return super()._build_model()

    def _build(self, saved: ckpt.StoredWeights, backend: str) -> None:
        if not is_in_pytorch(saved.meta.parameters):
            raise ConfigError(
                "shard=N requires a module that runs in PyTorch, but this model has mpidl's layers",
                option="--parallel",
                remedy="use tensor=N or pipeline=N",
                agreed=True,
            )
        super()._build(saved, backend)
        self.digest = saved.digest  # no rank has all parameters

    @property
    def _device(self) -> TorchDevice:
        device = device_of(self.ops)
        return _GatheringDevice(device, self._weights) if self._weights else device

    def step_model(self) -> Model:
        """Return the model of a run for `validation_step`; a module without a run is rejected."""
        if not self.has_run:
            what = "shard=N cannot run the validation_step of a module without a run"
            raise ConfigError(what, option="--parallel", remedy="name a run, or omit the option")
        return self.model

    def follow(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Reject samples of another grid size, for which the module would be constructed again."""
        if regrid(self.task, shapes) is not self.task:
            what = "with shard=N, the samples must have the grid size of the training data"
            raise ConfigError(what, option="--parallel", remedy="omit the option")
