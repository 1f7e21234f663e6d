"""A trained model of which each rank has a part, and what the ranks of a group do with it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import build_for_data
from mpidl.assembly.inputs import Inputs
from mpidl.assembly.model_parallel import DividedForward, find_own_rows
from mpidl.backend import Array, create_ops
from mpidl.checkpoint.file.format import AVERAGE
from mpidl.checkpoint.settings import read_stored_config
from mpidl.checkpoint.snapshot.run_arrays import load_part
from mpidl.collectives import broadcast, recv, send
from mpidl.collectives.backend import create_ops_together
from mpidl.comm.context import Context
from mpidl.data.admission import Admission
from mpidl.data.schema.field import Arrays
from mpidl.errors import BackendError, ConfigError
from mpidl.generation.decoder import Cache, CacheKind, rows_on
from mpidl.generation.divided import DividedDecoder
from mpidl.inference.predict import Predictor, read_trained_spec
from mpidl.models.custom import as_stored
from mpidl.parallel.ranks import Division

PARAMETERS = ("parameters", "state", AVERAGE)  # what of a checkpoint is needed
Fields = Mapping[str, tuple[tuple[int, ...], str]]  # shape and dtype of arrays


class DividedPredictor(Predictor):
    """A trained model of which each rank has a part. Collective.

    Args:
        path: As of `Predictor`, like the next ones.
        context: The ranks that have the model together.

    Attributes:
        pass_samples: Lets all ranks compute the outputs of samples, given the input fields and
            memory for the result; on the rank that leads a group.

    Raises:
        ConfigError: The model or its task cannot be divided.
    """

    through: DividedForward
    pass_samples: Callable[[Arrays, NDArray[np.float32]], None]

    def __init__(self, path: Path, context: Context, backend: str, division: Division) -> None:
        file = context.on_root(lambda: ckpt.find(path), f"looking for {path}", Path)
        held = ckpt.load_snapshot(file, context, Admission.of_site().file, PARAMETERS)
        self.ops = create_ops_together(backend, context)
        with context.fail_together(f"building the model of {file}"):
            self.config = read_stored_config(held.meta, file)
            self.spec = read_trained_spec(held.meta, file)
            self.task = self.config.task.create(self.spec)
            if not self.task.divisible:
                raise ConfigError(
                    f"the task {self.spec.task!r} needs whole models",
                    option="--parallel",
                    remedy="leave it out",
                )
            # whole outputs may be larger than a device
            self.scoring_ops = create_ops("numpy", context.local_rank, context.threads)
            part = division.divide
            with as_stored(held.meta.parameters):
                self.model = build_for_data(self.config.model, self.task, self.ops, part=part)
            self.inputs = Inputs(self.task, self.model)
            self.through = DividedForward(self.model, division)
            rows = find_own_rows(self.task, self.through.samples)
            self.through.apart = rows is not None
            self.own_inputs = Inputs(self.task, self.model, rows)
        load_part(self.model, division, held, context)
        self.through.lending.renew()
        self.path, self.meta = file, held.meta

    @cached_property
    def digest(self) -> str:
        """As of `Predictor`; of the file, since no rank has all parameters."""
        return hashlib.sha256(msgspec.json.encode(self.meta.parts)).hexdigest()

    def outputs(
        self, arrays: Arrays, out: NDArray[np.float32] | None = None
    ) -> NDArray[np.float32]:
        """See `Predictor.outputs`; on the rank that leads a group."""
        raw = self.task.features(arrays)  # refuses bad ones before the others are asked
        found = np.empty((len(raw[0]), *self.shape), np.float32) if out is None else out
        self.pass_samples({field.name: arrays[field.name] for field in self.spec.features}, found)
        return found


class GroupPart:
    """This rank's part of a model that a group has. Collective, like its methods.

    Args:
        context: The ranks of the group; the first one leads.
    """

    def __init__(self, path: Path, context: Context, backend: str, division: Division) -> None:
        self.division = division
        self.context = context
        self.predictor = DividedPredictor(path, context, backend, division)
        self.decoder: DividedDecoder | None = None
        self._sources = self._find_sources()
        self._space = self.predictor.ops.workspace()

    def _find_sources(self) -> dict[int, int]:
        """The ranks that have outputs which no other has -> which part of each sample."""
        mesh = self.division.mesh
        places = {rank: mesh.coordinates(rank) for rank in range(mesh.model)}
        parts = mesh.sequence if self.predictor.through.samples.outputs_apart else 1
        return {
            rank: at.sequence
            for rank, at in places.items()
            if at.pipeline == mesh.pipeline - 1
            and at.sequence < parts
            and at.tensor == at.expert == 0
        }

    def outputs(self, fields: Fields, arrays: Arrays | None = None) -> Array:
        """Pass samples through the model and return this rank's buffer for `gather_outputs`.

        Args:
            fields: Input fields of the samples, (n, *field shape) each.
            arrays: These, on the lead.
        """
        predictor, through = self.predictor, self.predictor.through
        held = self._share(fields, arrays)
        with self.context.fail_together("preparing samples"):
            x = predictor.own_inputs.features(held) if self.division.stages.rank == 0 else None
            count = next(iter(fields.values()))[0][0]
            dtype = predictor.model.parameters.compute_dtype
            own = self._space.get("outputs", (count, *through.own_shape), dtype)
        through.run(x, own)
        return own

    def _share(self, fields: Fields, arrays: Arrays | None) -> dict[str, NDArray[Any]]:
        """What this rank needs of the samples that the lead has."""
        rows, replica = self.predictor.own_inputs.rows, self.division.replica
        held = {}
        for name, (shape, dtype) in fields.items():
            if rows is not None and name in rows.fields:
                if self.division.stages.rank == 0:
                    held[name] = self._deal(name, shape, dtype, arrays)
                continue
            whole = np.empty(shape, dtype) if arrays is None else np.ascontiguousarray(arrays[name])
            broadcast(whole.reshape(-1).view(np.uint8), comm=replica, name=name)
            held[name] = whole
        return held

    def _deal(
        self, name: str, shape: tuple[int, ...], dtype: str, arrays: Arrays | None
    ) -> NDArray[Any]:
        """This rank's rows of a field; the ranks of the first stage get theirs from the lead."""
        mesh, replica = self.division.mesh, self.division.replica
        own = np.empty((shape[0], shape[1] // mesh.sequence, *shape[2:]), dtype)
        if arrays is None:
            recv(own.reshape(-1).view(np.uint8), 0, comm=replica)
            return own
        parts = np.split(arrays[name], mesh.sequence, axis=1)
        for rank in range(1, replica.size):
            at = mesh.coordinates(rank)
            if at.pipeline == 0:
                part = np.ascontiguousarray(parts[at.sequence])
                send(part.reshape(-1).view(np.uint8), rank, comm=replica)
        own[...] = parts[0]
        return own

    def gather_outputs(self, own: Array, out: NDArray[np.float32] | None) -> None:
        """Fill the lead's memory with the outputs of the ranks of the last stage."""
        replica, divided = self.division.replica, self.predictor.through.samples.divided
        for rank, part in self._sources.items():
            host = np.empty(own.shape, np.float32)
            if replica.rank == rank:
                host[...] = self.predictor.ops.to_host(own)
                if rank:
                    send(host.reshape(-1), 0, comm=replica)
            elif replica.rank == 0:
                recv(host.reshape(-1), rank, comm=replica)
            if out is not None and len(self._sources) > 1 and divided is not None:
                divided.parts.put(host, part, out)
            elif out is not None:
                out[...] = host

    def close(self) -> None:
        """Free what this model alone has."""
        self.predictor.through.lending.free()

    def make_cache(self, blocks: int, block: int, kind: CacheKind) -> None:
        """Prepare to write texts: keys and values of this rank's layers and heads."""
        with self.context.fail_together("preparing texts"):
            if self.division.sequence.size * self.division.expert.size > 1:
                raise ConfigError(
                    "a text is written token by token, which cannot be divided",
                    option="--parallel",
                    remedy="use tensor=N, pipeline=N or both",
                )
            model = self.predictor.model
            self.decoder = DividedDecoder(model, Cache(model, blocks, block, kind), self.division)

    def decode(self, rows: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
        """The logits of rows of tokens, on the lead."""
        if self.decoder is None:
            raise BackendError("no cache was made for texts")
        return self.decoder.logits(rows_on(self.predictor.ops, rows))
