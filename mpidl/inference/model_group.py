"""Leader-follower groups of ranks for inference with models that do not fit on one rank.

The first rank of a group is its leader. It reads samples, writes predictions and answers requests
like a single-rank predictor. For each forward pass it sends a command to the followers, which
compute their shards.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Ops
from mpidl.base.extras import load_extra
from mpidl.base.log import logger
from mpidl.comm import mpi, objects
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context
from mpidl.comm.hangs import watchdog
from mpidl.data.schema.field import Arrays
from mpidl.errors import LOST, ConfigError, MpidlError, wrap
from mpidl.generation.decoder import CacheKind, TokenRows
from mpidl.inference.divided import GroupPart
from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions, check_divided, locate_model
from mpidl.options import Place
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig

if TYPE_CHECKING:
    from mpidl.inference.pretrained_group import PretrainedPart

TAG = 5
REPLY_TAGS = 1000  # after TAG, one for each open Hugging Face model
AWAKE, NAP = 5e-3, 5e-4  # seconds; followers busy-poll for AWAKE, then sleep NAP between polls
PATIENCE = 10.0  # seconds that a failed rank waits for the group before it aborts the job
AXES = ("tensor", "pipeline", "sequence", "expert")


class GroupCommand(msgspec.Struct, frozen=True):
    """A command from the first rank of a model-parallel group to its other ranks.

    Attributes:
        what: "open" a model, run a forward "pass", allocate the KV "cache", "decode" tokens,
            "close" the model, or "end" the group. The "stage" of a Hugging Face model gets its
            command from the previous stage.
        path: Path of the model to open.
        fields: Shape and dtype of each field of the samples.
        cache: Number of blocks, tokens per block, and kind of the KV cache.
        rows: The tokens to decode.
        handoff: The encoded input of a stage.
    """

    what: Literal["open", "pass", "cache", "decode", "stage", "close", "end"]
    model: int = 0
    path: str = ""
    backend: str = "auto"
    fields: dict[str, tuple[tuple[int, ...], str]] = {}
    cache: tuple[int, int, CacheKind] = (0, 0, "float")
    rows: dict[str, NDArray[Any]] = {}
    options: ModelOptions | None = None
    handoff: bytes = b""


def read_sizes(text: str) -> ParallelConfig:
    """Parse a --parallel value such as "tensor=2,pipeline=2".

    Raises:
        ConfigError: The value is malformed or names an unknown axis.
    """
    pairs = [part.strip().partition("=") for part in text.split(",") if part.strip()]
    sizes = {name.strip(): int(size) for name, _, size in pairs if size.strip().isdigit()}
    if len(sizes) < len(pairs) or not set(sizes) <= set(AXES):
        raise ConfigError(
            f"expected AXIS=RANKS pairs, got {text!r}",
            option="--parallel",
            remedy=f"write tensor=2 or tensor=2,pipeline=2; the axes are {', '.join(AXES)}. "
            "For a PyTorch module, predict, generate and evaluate also take shard=N alone",
        )
    return ParallelConfig.read(sizes, Place(("parallel",)))


class ModelGroup:
    """The group of ranks with which this rank shares model-parallel models. Collective.

    The group's first rank (the leader) sends commands, which the other ranks (the followers)
    execute. An error on one rank is raised on all of them, so the group can continue with the next
    command.

    Args:
        context: The ranks to split into groups.

    Attributes:
        leads: The context that contains the leaders of all groups. Meaningful only on a leader.

    Raises:
        ConfigError: The number of ranks is not a multiple of the group size.
    """

    def __init__(self, context: Context, config: ParallelConfig) -> None:
        mesh = Mesh.over(context.size, data=config.data, **config.sizes)
        self.context = context.select(context.rank // mesh.model)
        self.is_lead = self.context.is_root
        self.leads = context.select(int(not self.is_lead))
        # MPI limits the number of communicators, so all models share these.
        self._division = Division.of(msgspec.structs.replace(config, data=1), self.context)
        self._models: dict[int, GroupPart] = {}
        self._pretrained: dict[int, PretrainedPart] = {}
        self._next = 0

    # --- the lead ---
    def open(
        self, path: Path, backend: str = "auto", options: ModelOptions | None = None
    ) -> Predictor:
        """Load a model on all ranks of the group. Call it on the group's first rank only.

        Raises:
            MpidlError: The model cannot be loaded, or does not support this layout.
        """
        self._next += 1
        number = self._next
        options = ModelOptions(**msgspec.structs.asdict(options)) if options else ModelOptions()
        self._do(GroupCommand("open", number, str(path), backend, options=options))
        if (part := self._pretrained.get(number)) is not None:
            try:
                part.check()
            except MpidlError:
                self.close(part.predictor)
                raise
            return part.predictor
        predictor = self._models[number].predictor
        predictor.options = options
        predictor.pass_samples = partial(self._pass_samples, number)
        predictor.make_decoder = partial(_GroupDecoder, self, number, predictor.ops)
        return predictor

    def _pass_samples(self, number: int, arrays: Arrays, out: NDArray[np.float32]) -> None:
        fields = {name: (array.shape, array.dtype.str) for name, array in arrays.items()}
        self._do(GroupCommand("pass", number, fields=fields), arrays, out)

    def close(self, predictor: Predictor) -> None:
        """Unload a model on all ranks of the group. Call it on the group's first rank only."""
        for number, part in (self._models | self._pretrained).items():
            if part.predictor is predictor:
                self._do(GroupCommand("close", number))

    def end(self) -> None:
        """Tell the other ranks to return from `follow`. Call it on the group's first rank only."""
        self._send(GroupCommand("end"))
        self._free()

    def _do(self, command: GroupCommand, *given: Any) -> Any:
        self._send(command)
        return self._follow(command, *given)

    def _send(self, command: GroupCommand) -> None:
        for part in self._pretrained.values():
            part.drain()  # this command must not overtake a pass
        self._send_to(range(1, self.context.size), command)

    def _send_to(self, ranks: Sequence[int], command: GroupCommand) -> None:
        data = np.frombuffer(objects.pack(command), np.uint8)
        for rank in ranks:
            if command.what == "stage":
                self._poll(self.context.comm.Isend(data, rank, TAG).Test)
            else:
                self.context.comm.Send(data, rank, TAG)

    def _poll(self, is_done: Callable[[], bool]) -> None:
        """Wait for a message. The leader ends the job after the watchdog's timeout."""
        begin = time.monotonic()

        def wait(seconds: float) -> bool:
            until = time.monotonic() + seconds
            while not is_done():
                if (now := time.monotonic()) > until:
                    return False
                if now - begin > AWAKE:
                    time.sleep(NAP)
            return True

        if not self.is_lead:
            wait(math.inf)
        elif limit := watchdog.await_helper(wait, lambda: "a stage of its pipeline"):
            followers = numbers_in_world(self.context.comm)[1:]
            logger.error(
                f"a stage of the model has not responded for {limit:g} s: rank "
                f"{' or '.join(map(str, followers))} hangs or is dead\n  what to do: check its "
                "node, and repeat the command; if a pass takes that long, raise MPIDL_WATCHDOG"
            )
            self.context.abort(LOST)

    # --- all ranks ---
    def follow(self) -> None:
        """Execute commands from the group's first rank until it calls `end`."""
        while (command := self._wait()).what != "end":
            if command.what == "stage":
                self._pretrained[command.model].relay(command.handoff)
                continue
            with suppress(MpidlError):  # the leader raises and handles the same error
                self._follow(command)
        self._free()

    def _free(self) -> None:
        for part in (self._models | self._pretrained).values():
            part.close()
        self._models.clear()
        self._pretrained.clear()
        self._division.free()

    def _wait(self, tag: int = TAG, kind: Any = GroupCommand) -> Any:
        """Receive the next message with a tag, from any rank of the group."""
        status = mpi.load().Status()
        self._poll(partial(self.context.comm.Iprobe, mpi.load().ANY_SOURCE, tag, status))
        data = np.empty(status.Get_count(mpi.load().BYTE), np.uint8)
        self.context.comm.Recv(data, status.Get_source(), tag)
        return objects.unpack(data, kind)

    def _follow(
        self,
        command: GroupCommand,
        arrays: Arrays | None = None,
        out: NDArray[np.float32] | None = None,
    ) -> Any:
        """Run this rank's part of a command. Raise the error of any rank. Collective."""
        result = self._agree(command, partial(self._work, command, arrays))
        if command.what == "pass":
            # A separate phase: after a failed pass, no rank may send outputs that nobody receives
            self._agree(command, partial(self._models[command.model].gather_outputs, result, out))
        return result

    def _agree(self, command: GroupCommand, work: Callable[[], Any]) -> Any:
        """Call `work`, and raise on all ranks if it raises on any rank. Collective."""
        error, result = None, None
        try:
            result = work()
        except Exception as caught:
            error = caught
        with self._abort_if_stuck(error):
            if error is not None and command.what == "pass":
                self._models[command.model].predictor.through.drain()
            try:
                self.context.raise_on_all(error, "using the model")
            except MpidlError:
                if command.what == "open":  # perhaps some ranks have it
                    self._models.pop(command.model, None)
                    self._pretrained.pop(command.model, None)
                raise
        return result

    def _work(self, command: GroupCommand, arrays: Arrays | None) -> Any:
        if command.what == "open":
            self._open_part(command)
        elif command.what == "close":
            (self._pretrained.pop(command.model, None) or self._models.pop(command.model)).close()
        elif command.what == "pass":
            return self._models[command.model].outputs(command.fields, arrays)
        elif command.what == "cache":
            self._models[command.model].make_cache(*command.cache)
        elif command.what == "decode":
            return self._models[command.model].decode(command.rows)
        return None

    def _open_part(self, command: GroupCommand) -> None:
        path = Path(command.path)
        options = command.options or ModelOptions()
        kind = self.context.on_root(lambda: _find_kind(path, options), f"loading {path}", str)
        division = replace(self._division)  # copy, as it stores per-model partitioning
        if kind == "checkpoint":
            self._models[command.model] = GroupPart(path, self.context, command.backend, division)
            return
        with self.context.fail_together(f"loading {path}"):
            load_extra("torch", f"the model {path}")
            load_extra("transformers", f"the model {path}")
        from mpidl.inference.pretrained_group import PretrainedPart, StageLinks

        def hand_over(ranks: Sequence[int], handoff: bytes) -> None:
            self._send_to(ranks, GroupCommand("stage", command.model, handoff=handoff))

        reply_tag = TAG + 1 + command.model % REPLY_TAGS
        links = StageLinks(hand_over, reply_tag, self._wait, self._abort_if_stuck)
        part = PretrainedPart(path, command.backend, options, division, links)
        self._pretrained[command.model] = part

    @contextmanager
    def _abort_if_stuck(self, error: Exception | None) -> Iterator[None]:
        """Abort the job after a timeout if the other ranks are stuck in a failed forward pass."""
        if error is None:
            yield
            return
        timer = threading.Timer(PATIENCE, self._give_up, (error,))
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def _give_up(self, error: Exception) -> None:
        rank = self.context.rank
        logger.notice(
            f"{wrap(error, 'using the model')}\n  the other ranks of its group wait for this one: "
            "the job ends",
            f"error on rank {rank} of a group",
        )
        self.context.abort()


def _find_kind(path: Path, options: ModelOptions) -> str:
    """Return the kind of a model that can be split by layers or by matrices."""
    kind = locate_model(path, options).kind
    if kind == "code":
        what = "tensor=N and pipeline=N need a built-in model or a Hugging Face language model"
        raise ConfigError(what, option="--parallel", remedy="for a PyTorch module, use shard=N")
    if kind == "checkpoint":
        check_divided(options)
    return kind


class _GroupDecoder:
    """A decoder that runs each decoding step on all ranks of a model-parallel group."""

    def __init__(
        self, group: ModelGroup, number: int, ops: Ops, blocks: int, block: int, kind: CacheKind
    ) -> None:
        self.group = group
        self.number = number
        self.ops = ops
        group._do(GroupCommand("cache", number, cache=(blocks, block, kind)))

    def logits(self, rows: TokenRows) -> NDArray[Any]:
        # The spans of a prefill pass are not sent: each rank derives them from these arrays
        arrays = {
            field.name: np.asarray(self.ops.to_host(array))
            for field in fields(TokenRows)
            if (array := getattr(rows, field.name)) is not None
        }
        logits: NDArray[Any] = self.group._do(GroupCommand("decode", self.number, rows=arrays))
        return logits
