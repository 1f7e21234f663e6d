"""Stores a program's own values, and the identity of its samples, in the checkpoints of a loop."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import msgspec
import numpy as np

from mpidl.assembly.handbuilt.normalization import Normalization
from mpidl.backend import Array, Ops
from mpidl.checkpoint import OWN, Snapshot, loops
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, distribute_pieces
from mpidl.comm import codec
from mpidl.comm.context import Context
from mpidl.comm.transport import is_device
from mpidl.data.schema.field import Statistics
from mpidl.errors import CheckpointError, ConfigError
from mpidl.optim import RunState
from mpidl.optim.schedules import ReusableState

Values = dict[str, Any]
KIND = "mpidl_kind"  # the key that marks the plain form of a device array or of a `RunState`


class LoopSamples(msgspec.Struct, frozen=True):
    """Identifies the batches of a loop.

    Attributes:
        order: The numbers that determine the samples of each step.
        statistics: The manifest's statistics of each field that has any.
        sampled: The number of samples from which the statistics were estimated, if not all.
        epoch_steps: The length of the epochs that a warmup counts; 0 if the optimizer states it.
    """

    order: dict[str, int]
    statistics: dict[str, Statistics] = {}
    sampled: int | None = None
    epoch_steps: int = 0


class StoredLoop(msgspec.Struct, frozen=True):
    """What a checkpoint has of a loop, apart from its values.

    Attributes:
        is_manual: Whether `optimizer.save` has written it, instead of the loop.
        root_names: The values that differ between the ranks only because rank 0 has set them.
        built_as: See `LoopValues`, also for `left_length`.
    """

    samples: LoopSamples
    is_manual: bool = False
    root_names: tuple[str, ...] = ()
    built_as: tuple[str, ...] = ()
    left_length: int = 0


@dataclass
class LoopValues:
    """The values of the loop of one folder.

    Attributes:
        samples: None until a loop has begun, or one of its checkpoints was loaded.
        source: The checkpoint from which the values were restored.
        per_rank: The restored values of which each rank had set its own.
        inherited: The checksum of each value that this rank had when the loop began, or when all
            ranks last had the same.
        ignored: The argument `ignore` of the loop.
        built_as: The `checksum_network` of each network before the loop has changed its layers.
        left_length: The total steps of the loop if `break` has ended it, and otherwise 0.
    """

    values: Values = field(default_factory=dict)
    samples: LoopSamples | None = None
    source: Path | None = None
    has_begun: bool = False
    per_rank: Collection[str] = ()
    inherited: dict[str, bytes] = field(default_factory=dict)
    ignored: Collection[str] = ()
    left_length: int = 0
    built_as: tuple[str, ...] = ()

    def record_inherited(self, ops: Ops) -> None:
        """Note the values that this rank has not computed itself."""
        encoded = ValueCodec(ops).encode_all(self.values, on_error=lambda error: None)
        names = encoded.keys() - {*self.per_rank}
        self.inherited = {name: hashlib.sha256(encoded[name]).digest() for name in names}

    def find_root_names(self, digests: loops.RankDigests, context: Context) -> tuple[str, ...]:
        """Return `StoredLoop.root_names`. Collective.

        Other ranks may hold such a value too: all ranks inherit the values of a job with one rank.
        """
        changed = []
        for name, (digest,) in digests.local.items():
            if name not in digests.differing:
                self.inherited[name] = digest
            elif digest != self.inherited.get(name) and not context.is_root:
                changed.append(name)
        by_others = set().union(*context.allgather_object(changed, list[str]))
        return tuple(name for name in digests.differing if name not in by_others)


class ValueCodec:
    """Extends `mpidl.comm.codec` to device arrays and to the state of schedules."""

    def __init__(self, ops: Ops) -> None:
        self._ops = ops

    def encode_all(
        self, values: Values, on_error: Callable[[ConfigError], None] | None = None
    ) -> dict[str, bytes]:
        """Encode each value. With `on_error`, omit the values of unsupported types."""
        encoded = {}
        for name, value in values.items():
            try:
                encoded[name] = self._encode(name, value)
            except ConfigError as error:
                if on_error is None:
                    raise
                on_error(error)
        return encoded

    def _encode(self, name: object, value: object) -> bytes:
        if isinstance(value, Normalization):
            what = "a Normalization belongs to the optimizer, so that resume can compare it"
            raise ConfigError(what, remedy="pass normalization= to fleet.distributed_optimizer")
        if not isinstance(name, str):
            what = f"the name of a value must be a string, got {name!r}"
            raise ConfigError(what, where="save", remedy="convert it with str")
        try:
            return codec.encode(self._to_plain(value))
        except (TypeError, ValueError, RecursionError) as error:
            raise ConfigError(
                f"{name} cannot be saved: {error}",
                where="save",
                remedy="pass numbers, strings, bytes, arrays, or lists and dictionaries of them; "
                "for a random generator, pass its bit_generator.state, and for a schedule its "
                "state()",
            ) from error

    def decode_all(self, section: RunState, file: Path) -> Values:
        """Return this rank's values from the result of `pack_loop_values`."""
        values = {}
        for name, raw in (section.shared | section.own).items():
            try:
                values[name] = self._from_plain(codec.decode(raw.tobytes()))
            except Exception as error:
                raise CheckpointError(
                    f"{name} cannot be read: {error}", file=file, remedy="use an earlier checkpoint"
                ) from error
        return values

    def _to_plain(self, value: object) -> object:
        if isinstance(value, RunState):
            taken = value.taken if isinstance(value, ReusableState) else {}
            return {KIND: "state", "shared": taken | value.shared, "own": value.own}
        if is_device(value):
            return {KIND: "device", "array": self._ops.to_host(cast(Array, value))}
        return _map_items(self._to_plain, value)

    def _from_plain(self, value: object) -> object:
        if not isinstance(value, dict) or KIND not in value:
            return _map_items(self._from_plain, value)
        if value[KIND] == "state":
            return ReusableState(value["shared"], value["own"])
        return self._ops.to_device(value["array"]).reshape(value["array"].shape)


def restore_values(values: Values, saved: Values, parameters: Sequence[Array]) -> None:
    """Update `values`. Lists, dicts and arrays are filled in place, since a program may hold them.

    Args:
        parameters: Arrays that a value may refer to, and that must not be overwritten.
    """
    protected = {id(_owner(array)) for array in parameters}
    filled: dict[int, object] = {}  # one placeholder may stand for several values

    def fill(old: Any, new: Any) -> object:
        if type(old) is not type(new) or id(old) in filled:
            return new
        if isinstance(new, tuple):
            return (*map(fill, old, new), *new[len(old) :])
        if isinstance(new, list):
            filled[id(old)] = old
            old[:] = [*map(fill, old, new), *new[len(old) :]]
        elif isinstance(new, dict):
            filled[id(old)] = old
            items = {key: fill(old.get(key), item) for key, item in new.items()}
            old.clear()
            old.update(items)
        elif _can_hold(old, new) and id(_owner(old)) not in protected:
            filled[id(old)] = old
            old[...] = new
        else:
            return new
        return old

    values.update({name: fill(values.get(name), value) for name, value in saved.items()})


def _can_hold(old: Any, new: Any) -> bool:
    is_writable = old.flags.writeable if isinstance(old, np.ndarray) else is_device(old)
    return bool(is_writable and (old.shape, old.dtype) == (new.shape, new.dtype))


def _owner(array: Any) -> object:
    base = getattr(array, "base", None)
    return array if base is None else base


def _map_items(convert: Callable[[object], object], value: object) -> object:
    if type(value) is dict:
        return {key: convert(item) for key, item in value.items()}
    if type(value) is list or type(value) is tuple:
        return type(value)(map(convert, value))
    return value


def pack_loop_values(
    encoded: Mapping[str, bytes], context: Context
) -> tuple[RunState, loops.RankDigests]:
    """Return values as byte arrays, which are shared if all ranks have the same. Collective."""
    digests = loops.compare_ranks({name: [raw] for name, raw in encoded.items()}, context)
    section = RunState()
    for name, raw in encoded.items():
        arrays = section.own if name in digests.differing else section.shared
        arrays[name] = np.frombuffer(raw, np.uint8)
    return section, digests


def read_root_values(
    snapshot: Snapshot, section: str, names: Collection[str], context: Context
) -> RunState:
    """Return rank 0's per-rank values on rank 0, whatever the rank count. Collective."""
    state = RunState()
    for name in names if context.is_root else ():
        if (shape := snapshot.meta.own[f"{section}.{name}"].shapes[0]) is not None:
            state.own[name] = np.empty(shape, np.uint8)
    wanted = [ArrayPiece(f"{OWN}{section}.{name}", 0, raw) for name, raw in state.own.items()]
    distribute_pieces([snapshot], wanted, context)
    return state
