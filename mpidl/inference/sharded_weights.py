"""Inference with a PyTorch module whose weights are sharded over ranks, as in ZeRO stage 3.

Each rank remains an ordinary predictor with its own batches. When an operation reads a weight, the
rank requests an all-gather from its group. The others join it with their own next request, or while
they wait at the end of a `fail_together` block. Ranks may therefore run any number of passes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from mpidl import checkpoint as ckpt
from mpidl.adapter.device import TorchDevice, device_of
from mpidl.adapter.external import ExternalWeights
from mpidl.adapter.sharded.construction import ConstructionPager
from mpidl.adapter.sharded.requests import ShardingProtocol, sharding_modules
from mpidl.assembly.build import connect_shards
from mpidl.backend import Ops
from mpidl.base.log import logger
from mpidl.base.usercode.construction import constructing
from mpidl.comm.context import Context
from mpidl.config import Config, ModelConfig
from mpidl.errors import ConfigError
from mpidl.inference.any_model import open_loaded_model
from mpidl.inference.loaded import Replicated
from mpidl.inference.loading import load_module
from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions, ModelSource
from mpidl.models.custom import is_in_pytorch
from mpidl.nn import Model
from mpidl.task import Task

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


class _Sharded(Replicated):
    """Places a shard of each large parameter on each rank of a group."""

    def __init__(self, pager: ConstructionPager) -> None:
        self._pager = pager
        self._digest = ""
        self.weights: Any = None

    def check(self, saved: ckpt.StoredWeights) -> None:
        if not is_in_pytorch(saved.meta.parameters):
            raise ConfigError(
                "shard=N requires a module that runs in PyTorch, but this model has mpidl's layers",
                option="--parallel",
                remedy="use tensor=N or pipeline=N",
                agreed=True,
            )
        self._digest = saved.digest  # no rank has all parameters

    def check_rebuilding(self, action: str) -> None:
        raise ConfigError(f"shard=N cannot {action}", option="--parallel", remedy="omit the option")

    def build_model(self, config: Config, task: Task, ops: Ops) -> Model:
        with self._pager.requests.failing_together(LOADING):
            model = super().build_model(config, task, ops)
        self.weights = model.parameters.external
        return model

    def open_module(
        self, source: ModelSource, options: ModelOptions, config: ModelConfig, ops: Ops
    ) -> Any:
        pager = self._pager
        device = device_of(ops)
        with pager.requests.failing_together(LOADING), device.working():
            module = pager.construct(partial(load_module, source, options, config))
            initial = pager.release(module, device.kind)
            self.weights = ExternalWeights(initial, "", device, pager.requests)
            self.weights.take(initial, pager.read)
            self.weights.attach(module)
        return module.eval()

    def device(self, ops: Ops) -> TorchDevice:
        device = device_of(ops)
        return _GatheringDevice(device, self.weights) if self.weights else device

    def digest(self, model: Model, meta: ckpt.Meta) -> str:
        return self._digest


def _warn_of_replicated(weights: ExternalWeights) -> None:
    """Warn of large parameters that cannot be sharded, such as quantized ones."""
    sizes = [tensor.nbytes for tensor in weights.list_unmanaged()]
    if sum(sizes) > BUCKET_MIB * 2**20:
        logger.warning(
            f"shard=N cannot shard quantized or other special parameters, so each rank holds all "
            f"{sum(sizes) / 2**20:,.0f} MiB of them; for a language model, use pipeline=N"
        )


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
        requests.pager = ConstructionPager(requests)
        placement = _Sharded(requests.pager)
        with sharding_modules(requests), constructing(shards_all=True):
            super().__init__(open_loaded_model(path, context, backend, options, placement))
        if context.is_root and ranks > 1 and placement.weights is not None:
            _warn_of_replicated(placement.weights)
        requests.keep_serving()
        self.context = ShardServingContext(**vars(context), plain=context, requests=requests)
