"""Model-parallel inference: each rank of a group holds one shard of a trained model."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import build_for_data
from mpidl.assembly.handbuilt.rebuild import rebuild_network
from mpidl.assembly.inputs import Inputs
from mpidl.assembly.model_parallel import DividedForward, find_local_rows
from mpidl.backend import Array, Ops, create_ops
from mpidl.base.usercode.code import CAUSAL_LM
from mpidl.base.usercode.construction import constructing
from mpidl.checkpoint.file.format import AVERAGE
from mpidl.checkpoint.snapshot.run_arrays import load_part
from mpidl.collectives import broadcast, recv, send
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data.admission import DataAccess
from mpidl.data.schema.field import Arrays
from mpidl.errors import BackendError, ConfigError
from mpidl.generation.decoder import Cache, CacheKind, rows_on
from mpidl.generation.divided import DividedDecoder
from mpidl.inference.loaded import LoadedRun, Replicated
from mpidl.inference.predict import Predictor
from mpidl.nn import Model
from mpidl.parallel.ranks import Division
from mpidl.task import Task

PARAMETERS = ("parameters", "state", AVERAGE)  # the checkpoint buffers that inference needs
Fields = Mapping[str, tuple[tuple[int, ...], str]]  # shape and dtype of arrays


class _ModelParallel(Replicated):
    """Places one shard of the layers on each rank."""

    def __init__(self, division: Division) -> None:
        self._division = division

    def build_model(self, config: Config, task: Task, ops: Ops) -> Model:
        if config.model.name == CAUSAL_LM:
            what = "tensor=N and pipeline=N cannot load a fine-tuning run, only its exported folder"
            remedy = "run 'mpidl export RUN FOLDER', and name that folder; or use shard=N"
            raise ConfigError(what, option="--parallel", remedy=remedy)
        self._check_task(task)
        with constructing(external=False):
            return build_for_data(config.model, task, ops, part=self._division.divide)

    def _check_task(self, task: Task) -> None:
        if not task.divisible:
            what = f"the task {task.spec.task!r} does not support model parallelism"
            raise ConfigError(what, option="--parallel", remedy="omit --parallel")
        if settings := task.spec.fitted.settings:
            what = f"a model with {', '.join(settings)} does not support model parallelism"
            raise ConfigError(what, option="--parallel", remedy="omit --parallel")

    def build_network(self, meta: ckpt.Meta, task: Task, ops: Ops) -> Model:
        self._check_task(task)
        return rebuild_network(meta, task, ops, divide=self._division.divide)

    def digest(self, model: Model, meta: ckpt.Meta) -> str:
        """Return a digest of the checkpoint's metadata, since no rank has all parameters."""
        return hashlib.sha256(msgspec.json.encode(meta.parts)).hexdigest()


class DividedPredictor(Predictor):
    """A `Predictor` that holds this rank's shard of a model. Collective.

    Args:
        path: A checkpoint file or run folder.
        context: The ranks that hold the model together.

    Attributes:
        pass_samples: On rank 0 of `context`, a function that runs a forward pass on all ranks,
            given the input fields and an output buffer.

    Raises:
        ConfigError: The model or its task does not support model parallelism.
    """

    through: DividedForward
    pass_samples: Callable[[Arrays, NDArray[np.float32]], None]

    def __init__(self, path: Path, context: Context, backend: str, division: Division) -> None:
        file = context.on_root(lambda: ckpt.find(path), f"looking for {path}", Path)
        snapshot = ckpt.load_snapshot(file, context, DataAccess.of_site().file, PARAMETERS)
        if snapshot.meta.config["train"].get("precision") == "float64":
            what = "model-parallel inference does not support float64"
            raise ConfigError(what, option="--parallel", remedy="omit --parallel", agreed=True)
        super().__init__(LoadedRun(file, snapshot.meta, context, backend, _ModelParallel(division)))
        with context.fail_together(f"building the model of {file}"):
            # Score on the host: the gathered outputs may not fit on one device.
            self.scoring_ops = create_ops("numpy", context.local_rank, context.threads)
            self.through = DividedForward(self.model, division)
            rows = find_local_rows(self.task, self.through.samples)
            self.through.apart = rows is not None
            self.own_inputs = Inputs(self.task, self.model, rows)
        load_part(self.model, division, snapshot, context)
        self.through.tied_copies.renew()

    def outputs(
        self, arrays: Arrays, out: NDArray[np.float32] | None = None
    ) -> NDArray[np.float32]:
        """Run a forward pass on all ranks that hold the model. Call it on the first only."""
        arrays = self._read_fields(arrays)
        raw = self.task.features(arrays)  # validates before the other ranks are involved
        result = np.empty((len(raw[0]), *self.shape), np.float32) if out is None else out
        self.pass_samples({field.name: arrays[field.name] for field in self.spec.features}, result)
        return result


class GroupPart:
    """This rank's shard of a model that is split over several ranks (model parallelism).

    The constructor and all methods are collective.

    Args:
        context: The ranks that hold the model. Rank 0, the leader, supplies the inputs and receives
            the outputs.
    """

    def __init__(self, path: Path, context: Context, backend: str, division: Division) -> None:
        self.division = division
        self.context = context
        self.predictor = DividedPredictor(path, context, backend, division)
        self.decoder: DividedDecoder | None = None
        self._sources = self._find_sources()
        self._space = self.predictor.ops.workspace()

    def _find_sources(self) -> dict[int, int]:
        """Return the ranks that send outputs, each with its index along the sequence axis."""
        mesh = self.division.mesh
        places = {rank: mesh.coordinates(rank) for rank in range(mesh.model)}
        parts = mesh.sequence if self.predictor.through.samples.outputs_apart else 1
        return {
            rank: coordinates.sequence
            for rank, coordinates in places.items()
            if coordinates.pipeline == mesh.pipeline - 1
            and coordinates.sequence < parts
            and coordinates.tensor == coordinates.expert == 0
        }

    def outputs(self, fields: Fields, arrays: Arrays | None = None) -> Array:
        """Run this rank's part of a forward pass, and return its local output buffer.

        Args:
            fields: Shape (n, *field shape) and dtype of each input field.
            arrays: The input arrays on the leader; None on other ranks.
        """
        predictor, through = self.predictor, self.predictor.through
        local_inputs = self._distribute(fields, arrays)
        with self.context.fail_together("preparing samples"):
            x = (
                predictor.own_inputs.features(local_inputs)
                if self.division.stages.rank == 0
                else None
            )
            count = next(iter(fields.values()))[0][0]
            dtype = predictor.model.parameters.compute_dtype
            local_outputs = self._space.get("outputs", (count, *through.own_shape), dtype)
        through.run(x, local_outputs)
        return local_outputs

    def _distribute(self, fields: Fields, arrays: Arrays | None) -> dict[str, NDArray[Any]]:
        """Send the input arrays from rank 0 to all ranks; return this rank's inputs."""
        rows, replica = self.predictor.own_inputs.rows, self.division.replica
        local = {}
        for name, (shape, dtype) in fields.items():
            if rows is not None and name in rows.fields:
                if self.division.stages.rank == 0:
                    local[name] = self._scatter(name, shape, dtype, arrays)
                continue
            if arrays is None:
                whole = np.empty(shape, dtype)
            else:  # a broadcast rejects read-only arrays, such as those of a mapped file
                whole = np.require(np.asarray(arrays[name]), requirements=["C", "W"])
            broadcast(whole.reshape(-1).view(np.uint8), comm=replica, name=name)
            local[name] = whole
        return local

    def _scatter(
        self, name: str, shape: tuple[int, ...], dtype: str, arrays: Arrays | None
    ) -> NDArray[Any]:
        """Scatter an input along its sequence axis, and return this rank's slice."""
        mesh, replica = self.division.mesh, self.division.replica
        local = np.empty((shape[0], shape[1] // mesh.sequence, *shape[2:]), dtype)
        if arrays is None:
            recv(local.reshape(-1).view(np.uint8), 0, comm=replica)
            return local
        parts = np.split(arrays[name], mesh.sequence, axis=1)
        for rank in range(1, replica.size):
            coordinates = mesh.coordinates(rank)
            if coordinates.pipeline == 0:
                part = np.ascontiguousarray(parts[coordinates.sequence])
                send(part.reshape(-1).view(np.uint8), rank, comm=replica)
        local[...] = parts[0]
        return local

    def gather_outputs(self, local: Array, out: NDArray[np.float32] | None) -> None:
        """Gather the outputs of the last pipeline stage into `out` on rank 0."""
        replica, divided = self.division.replica, self.predictor.through.samples.divided
        for rank, part in self._sources.items():
            host = np.empty(local.shape, np.float32)
            if replica.rank == rank:
                host[...] = self.predictor.ops.to_host(local)
                if rank:
                    send(host.reshape(-1), 0, comm=replica)
            elif replica.rank == 0:
                recv(host.reshape(-1), rank, comm=replica)
            if out is not None and len(self._sources) > 1 and divided is not None:
                divided.parts.put(host, part, out)
            elif out is not None:
                out[...] = host

    def close(self) -> None:
        """Free this model's resources, except the communicators that other models also use."""
        self.predictor.through.tied_copies.free()

    def make_cache(self, blocks: int, block: int, kind: CacheKind) -> None:
        """Allocate the KV cache for this rank's layers and heads."""
        with self.context.fail_together("allocating the KV cache"):
            if self.division.sequence.size * self.division.expert.size > 1:
                raise ConfigError(
                    "text generation does not support sequence or expert parallelism",
                    option="--parallel",
                    remedy="use tensor=N, pipeline=N or both",
                )
            model = self.predictor.model
            self.decoder = DividedDecoder(model, Cache(model, blocks, block, kind), self.division)

    def decode(self, rows: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
        """Run one decoding step. Only rank 0 receives the logits."""
        if self.decoder is None:
            raise BackendError("the KV cache has not been allocated")
        return self.decoder.logits(rows_on(self.predictor.ops, rows))
