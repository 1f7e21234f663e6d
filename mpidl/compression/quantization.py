"""Quantizing gradient compressors: fp16, bf16, int8 and sign.

The all-reduce is a reduce-scatter followed by an all-gather, as in 1-bit Adam (Tang et al., 2021).
The bucket is split into one part per rank. Each rank quantizes every part into a packet and sends
it to the rank that owns the part. The owner sums the packets in float32, quantizes the sum, and
sends it to all ranks. The errors of both quantizations are kept as residuals for the next step.
"""

from __future__ import annotations

import hashlib
import struct
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import ops_for
from mpidl.base.log import logger
from mpidl.base.usercode.inspection import find_instances, loaded
from mpidl.collectives import Group, all_gather, checks, ring, run_rounds
from mpidl.collectives.algorithms import exchange_pairs
from mpidl.collectives.dispatch import exchange_by_nccl
from mpidl.collectives.reduction import BFLOAT16, FLOAT16
from mpidl.collectives.schedule import NOTHING, Exchange, Round
from mpidl.comm import objects
from mpidl.comm.activity import CollectiveCall
from mpidl.comm.transport import array_module, is_device
from mpidl.compression import Compressor, Layout
from mpidl.compression.error_feedback import Residuals, drop_nonfinite
from mpidl.errors import CollectiveError
from mpidl.optim import RunState

FLUSH = Exchange(0, NOTHING, 0, NOTHING, False)  # empty round that completes the pending one
DAMPED_FEEDBACK = 0.03  # see `Sign`

Parts = Sequence[NDArray[Any]]


class Quantized(Compressor):
    """Base class of quantizing compressors. Subclasses define the packet format.

    Attributes:
        bits: Bits of an element in a packet.
        block: Elements that share a scale.
    """

    bits: ClassVar[int]
    block: ClassVar[int] = 1024
    _uses_nccl = True
    _feedback_rate = 1.0  # the fraction of a residual that one step feeds back

    options: Compressor.Options

    def __init__(self, options: Compressor.Options | None = None, *, seed: int = 0) -> None:
        super().__init__(options, seed=seed)
        self.residuals = Residuals("residual")  # of this rank's parts, (P, part)
        self.owner_residuals = Residuals("owner")  # of the sum of its own part, (part,)
        self._calls = 0
        self._scratch: dict[tuple[str, int, type], NDArray[Any]] = {}

    def packet_bytes(self, count: int) -> int:
        """Return the size of a packet of `count` elements, a multiple of `block`."""
        return count // self.block * 4 + count * self.bits // 8

    @abstractmethod
    def pack(self, x: NDArray[Any], packet: NDArray[Any], seed: int) -> None:
        """Quantize `x` into `packet`.

        Args:
            x: (count,) float32.
            packet: (bytes,) uint8, filled.
            seed: Seed of stochastic rounding.
        """

    @abstractmethod
    def unpack(self, packet: NDArray[Any], y: NDArray[Any], sign: int = 0) -> None:
        """Dequantize `packet` into `y`.

        Args:
            packet: (bytes,) uint8.
            y: (count,) float32.
            sign: 0 overwrites `y`; 1 adds to it; -1 subtracts from it.
        """

    def reduce(self, values: NDArray[Any], group: Group, key: str, layout: Layout = ()) -> None:
        """All-reduce in place, sending 2 (P - 1) / P of the packed size per rank.

        With NCCL, the packets stay on the GPU. Otherwise they are host arrays, and packing and
        unpacking overlap with communication.
        """
        size, self._calls = group.size, self._calls + 1
        each = -(-values.size // (size * self.block)) * self.block
        nbytes = self.packet_bytes(each)
        whole = self._padded(values, size * each)
        parts = _rows(whole, size)
        on_device = self._stays_on_device(values, group)
        both = self._borrow("packets", 2 * size * nbytes, np.uint8, values if on_device else None)
        packets = _rows(both, 2 * size)  # to the ranks, then from the ranks
        total = owned = self.owner_residuals.of(key, (each,), values)
        if self._feedback_rate != 1:  # otherwise the parts are added to the residual itself
            total = self._borrow("total", each, np.float32, values)
            total[...] = 0
        residuals = self._sender_residual(key, parts)
        if on_device:
            self._scatter_by_nccl(parts, packets, total, residuals, group, key)
        else:
            rounds = self._scatter(parts, packets, total, residuals, group)
            run_rounds(rounds, both, comm=group, what="compressed reduce-scatter", name=key)
        self._pack_total(total, owned, packets[size + group.rank], parts[group.rank], group)
        if on_device:
            all_gather(both[size * nbytes :], comm=group, name=key)
            for rank in _others(group):
                self.unpack(packets[size + rank], parts[rank])
        else:
            run_rounds(
                self._gather(parts, packets[size:], group),
                both[size * nbytes :],
                comm=group,
                what="compressed all-gather",
                name=key,
            )
        self.sent += 2 * (size - 1) * nbytes
        if whole is not values:
            values[...] = whole[: values.size]

    def _padded(self, values: NDArray[Any], length: int) -> NDArray[Any]:
        """Return the bucket, zero-padded to `length` if necessary."""
        if values.size == length:
            return values
        whole = self._borrow("whole", length, np.float32, values)
        whole[: values.size] = values
        whole[values.size :] = 0
        return whole

    def _sender_residual(self, key: str, parts: Parts) -> Parts | None:
        if not self.options.error_feedback:
            return None
        return _rows(self.residuals.of(key, (len(parts), parts[0].size), parts[0]), len(parts))

    def _scatter(
        self,
        parts: Parts,
        packets: Parts,
        total: NDArray[Any],
        residuals: Parts | None,
        group: Group,
    ) -> Iterator[Exchange]:
        """Yield the all-to-all rounds, summing the received packets into `total`.

        Each packet is packed just before it is sent, and summed while the next one is in flight.
        """
        rank, size = group.rank, group.size
        total += parts[rank]  # this rank's own share need not be packed
        arrived = None  # index of a packet that has come
        for step in exchange_pairs(rank, size, len(packets) * len(packets[0])):
            assert isinstance(step, Exchange)
            residual = residuals[step.dest] if residuals is not None else None
            self._pack_part(
                parts[step.dest], packets[step.dest], residual, self._packet_seed(rank, step.dest)
            )
            yield step
            if arrived is not None:
                self.unpack(packets[arrived], total, 1)
            arrived = size + step.source
        yield FLUSH
        if arrived is not None:
            self.unpack(packets[arrived], total, 1)

    def _scatter_by_nccl(
        self,
        parts: Parts,
        packets: Parts,
        total: NDArray[Any],
        residuals: Parts | None,
        group: Group,
        key: str,
    ) -> None:
        """Enqueue the work of `_scatter` on the GPU, with its sums in the same order."""
        total += parts[group.rank]
        others = _others(group)
        for dest in others:
            residual = residuals[dest] if residuals is not None else None
            seed = self._packet_seed(group.rank, dest)
            self._pack_part(parts[dest], packets[dest], residual, seed)
        receives = [(packets[group.size + source], source) for source in others]
        if others:
            call = CollectiveCall("compressed reduce-scatter", packets[0], "", key)
            exchange_by_nccl(call, group, [(packets[dest], dest) for dest in others], receives)
        for packet, _ in receives:
            self.unpack(packet, total, 1)

    def _pack_part(
        self, part: NDArray[Any], packet: NDArray[Any], residual: NDArray[Any] | None, seed: int
    ) -> None:
        """Quantize `part` plus `residual`, and store the quantization error in `residual`."""
        if residual is None:
            self.pack(part, packet, seed)
            return
        if self._feedback_rate == 1:
            ops_for(part).add_and_keep(part, residual)
        else:
            residual += part
            part += residual * np.float32(self._feedback_rate)
        self.pack(part, packet, seed)
        self.unpack(packet, residual, -1)
        self._drop_nonfinite(packet, residual)

    def _pack_total(
        self,
        total: NDArray[Any],
        residual: NDArray[Any],
        packet: NDArray[Any],
        part: NDArray[Any],
        group: Group,
    ) -> None:
        """Quantize `total`, the sum that this rank owns, into `packet` and `part`.

        Args:
            residual: Receives the quantization error. It may be `total` itself.
        """
        seed = self._packet_seed(group.rank, group.size)
        if residual is not total:
            self._pack_part(total, packet, residual, seed)
            self.unpack(packet, part)
            return
        self.pack(total, packet, seed)
        self.unpack(packet, part)
        with np.errstate(invalid="ignore"):  # infinite sums, dropped below
            np.subtract(total, part, out=total)
        self._drop_nonfinite(packet, total)

    def _drop_nonfinite(self, packet: NDArray[Any], residual: NDArray[Any]) -> None:
        """Zero the non-finite elements of `residual`, if the packet has a non-finite scale."""
        if is_device(packet) or not np.isfinite(self.scales(packet)).all():
            drop_nonfinite(residual)

    def _gather(self, parts: Parts, packets: Parts, group: Group) -> Iterator[Round]:
        """Yield the all-gather rounds, unpacking each packet while the next is in flight."""
        rank, size, arrived = group.rank, group.size, None
        schedule = ring.ring_all_gather(rank, size, size * len(packets[0]), len(packets[0]))
        for number, step in enumerate(schedule):
            yield step
            if arrived is not None:
                self.unpack(packets[arrived], parts[arrived])
            arrived = (rank - number - 1) % size
        yield FLUSH
        if arrived is not None:
            self.unpack(packets[arrived], parts[arrived])

    def state(self) -> RunState:
        """Return both residuals and the call count, which seeds stochastic rounding."""
        state = RunState()
        self.residuals.save(state)
        self.owner_residuals.save(state)
        state.set_numbers(calls=self._calls)
        return state

    def load_state(self, state: RunState) -> None:
        self._calls = int(state.take_number("calls", self._calls))
        self.owner_residuals.load(state)
        if self.options.error_feedback:
            self.residuals.load(state)

    def scales(self, packet: NDArray[Any]) -> NDArray[Any]:
        """Return the float32 block scales at the start of a packet."""
        return packet[: len(packet) * 8 // (32 + self.bits * self.block) * 4].view(np.float32)

    def _packet_seed(self, rank: int, part: int) -> int:
        """Return a seed that is distinct for each packet of the run."""
        text = struct.pack("<4Q", self.seed, self._calls, rank, part)
        return int.from_bytes(hashlib.blake2b(text, digest_size=4).digest(), "little")

    def _borrow(self, name: str, count: int, dtype: Any, like: Any = None) -> NDArray[Any]:
        """Return a cached scratch array on the same device as `like`."""
        key = name, count, type(like)
        if key not in self._scratch:
            self._scratch[key] = array_module(like).empty(count, dtype)
        return self._scratch[key]


def _rows(array: NDArray[Any], count: int) -> Parts:
    """Return views of `count` equal parts of a contiguous array."""
    matrix = array.reshape(count, array.size // count)
    return [matrix[row] for row in range(count)]


def _others(group: Group) -> list[int]:
    """Return the other ranks in the order in which `exchange_pairs` receives from them."""
    return [(group.rank - distance) % group.size for distance in range(1, group.size)]


class Int8(Quantized):
    """Stochastic int8 quantization with block scales: 1/4 of the bytes (Alistarh et al., 2017)."""

    bits = 8
    _recipe_warmup = 0.0

    def pack(self, x: NDArray[Any], packet: NDArray[Any], seed: int) -> None:
        """Quantize to int8 with stochastic rounding, using one scale per block of elements."""
        cut = len(x) // self.block * 4
        ops_for(x).int8_pack(
            x, self.block, seed, packet[:cut].view(np.float32), packet[cut:].view(np.int8)
        )

    def unpack(self, packet: NDArray[Any], y: NDArray[Any], sign: int = 0) -> None:
        cut = len(y) // self.block * 4
        ops_for(y).int8_unpack(
            packet[:cut].view(np.float32), packet[cut:].view(np.int8), self.block, y, sign
        )


class Sign(Quantized):
    """1-bit quantization with per-block scales: 1/25 of the bytes (Seide et al., 2014).

    Requires error feedback. Feeding back the whole error at once delays the gradient by about a
    step, which makes momentum oscillate. `sync.recipe` spreads the feedback over many steps.
    """

    bits = 1
    any_order = True
    block = 128
    _recipe_warmup = 0.15

    def _use_recipe(self) -> None:
        self._feedback_rate = DAMPED_FEEDBACK
        # These residuals are larger, so a run without the recipe must not load them.
        self.residuals = Residuals("damped")
        self.owner_residuals = Residuals("damped_owner")

    def pack(self, x: NDArray[Any], packet: NDArray[Any], seed: int) -> None:
        """Store the mean magnitude of each block of elements, followed by the sign bits."""
        cut = len(x) // self.block * 4
        ops_for(x).sign_pack(x, self.block, packet[:cut].view(np.float32), packet[cut:])

    def unpack(self, packet: NDArray[Any], y: NDArray[Any], sign: int = 0) -> None:
        cut = len(y) // self.block * 4
        ops_for(y).sign_unpack(packet[:cut].view(np.float32), packet[cut:], self.block, y, sign)


def _has_loss_scaler() -> bool:
    """Return whether the program has an enabled `GradScaler` of PyTorch or Paddle."""
    for module, method in (("torch.amp", "is_enabled"), ("paddle.amp", "is_enable")):
        kind = loaded(module, "GradScaler")
        if kind and any(getattr(scaler, method)() for scaler in find_instances(kind)):
            return True
    return False


class Float16(Quantized):
    """Sends gradients as float16: half the bytes, 11 bits of precision, at most 65504."""

    bits = 16
    any_order = True
    block = 32
    _recipe_warmup = 0.0
    dtype: ClassVar[np.dtype[Any]] = FLOAT16
    _has_warned = False

    def __init__(self, options: Compressor.Options | None = None, *, seed: int = 0) -> None:
        super().__init__(options, seed=seed)
        self._unchecked: list[tuple[Any, Any, str]] = []  # sum, largest input magnitude, key

    def reduce(self, values: NDArray[Any], group: Group, key: str, layout: Layout = ()) -> None:
        """All-reduce in place, sending float16 values and summing in float32.

        Raises:
            CollectiveError: The sum is beyond the largest float16; on every rank. With a
                `GradScaler`, a group without `checks_overflow` only warns of the first overflow.
        """
        self._enqueue(values, group, key, layout)
        self._check_enqueued(group)

    def _enqueue(self, values: Any, group: Group, key: str, layout: Layout = ()) -> None:
        is_checked = self.dtype == FLOAT16 and values.size
        peak = array_module(values).maximum(values.max(), -values.min()) if is_checked else None
        super().reduce(values, group, key, layout)
        if is_checked:
            self._unchecked.append((values, peak, key))

    def _check_enqueued(self, group: Group) -> None:
        unchecked, self._unchecked = self._unchecked, []
        for values, peak, key in unchecked:
            try:
                checks.refuse_overflowed(values, float(peak), "sum", group, key)
            except CollectiveError as error:
                if group.checks_overflow:
                    raise
                if self._has_warned:
                    continue
                if not objects.smallest(group.comm, int(_has_loss_scaler())):
                    raise  # the update would destroy the weights
                if group.rank == 0:
                    logger.warning(
                        f"{error.what}. The gradient is infinite\n  what to do: nothing if your "
                        'GradScaler skips such steps; otherwise use compression="bf16"'
                    )
                self._has_warned = True

    def packet_bytes(self, count: int) -> int:
        return 2 * count

    def pack(self, x: NDArray[Any], packet: NDArray[Any], seed: int) -> None:
        ops_for(x).half_pack(x, packet.view(self.dtype))

    def unpack(self, packet: NDArray[Any], y: NDArray[Any], sign: int = 0) -> None:
        ops_for(y).half_unpack(packet.view(self.dtype), y, sign)

    def _drop_nonfinite(self, packet: NDArray[Any], residual: NDArray[Any]) -> None:
        drop_nonfinite(residual)


class BFloat16(Float16):
    """Sends gradients as bfloat16: half the bytes, 8 bits of precision, the range of float32."""

    dtype = BFLOAT16
