"""Gradient compression: packing gradients into compressed buffers ("packets") and unpacking them.

Uncompressed arrays (n,) are float32 and are stored on the backend's device. Quantized packets may
be on the host or on that device; top-k indices, values and packets are host arrays. All backends
produce the same packets, except that the NumPy fallback uses different random numbers and breaks
ties differently.
"""

from __future__ import annotations

from collections.abc import Callable

import ml_dtypes
import numpy as np

from mpidl.backend.array import Array, HostArray
from mpidl.backend.contract.basic import Launcher

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
STEP_LIMIT = 1 << 16  # a top-k packet stores indices as 16-bit deltas


class CompressOps(Launcher):
    """Quantization, top-k selection and 16-bit conversion of gradients.

    This class works on host arrays. The GPU backend overrides `_pack`, `_unpack` and top-k.
    """

    def int8_pack(self, x: Array, block: int, seed: int, scales: HostArray, q: HostArray) -> None:
        """Quantize x to int8 with stochastic rounding, using one scale per `block` elements.

        The outputs are q (n,) int8 and scales (blocks,) float32. A block that contains a non-finite
        value gets a NaN scale.
        """
        self._pack(
            lambda s, codes: self.launch(
                "int8_pack", x, s, codes, x.size, block, scales.size, seed & 0xFFFFFFFF
            ),
            scales,
            q.view(np.uint8),
        )

    def int8_unpack(
        self, scales: HostArray, q: HostArray, block: int, y: Array, sign: int = 0
    ) -> None:
        """Dequantize q. If sign is 0, store the result in y; otherwise add sign * result to y."""
        given = self._unpack(scales, q.view(np.uint8))
        self.launch("int8_unpack", *given, y, y.size, block, scales.size, sign)

    def sign_pack(self, x: Array, block: int, scales: HostArray, bits: HostArray) -> None:
        """Compress x to one sign bit per element and one scale per `block` elements.

        The outputs are bits (n / 8,) uint8 and scales (blocks,) float32. A scale is the mean of |x|
        over its block. A bit is 1 if the element is not negative. The lowest bit of a byte comes
        first.
        """
        self._pack(
            lambda s, codes: self.launch(
                "sign_pack", x, s, codes, x.size, block, scales.size, bits.size
            ),
            scales,
            bits,
        )

    def sign_unpack(
        self, scales: HostArray, bits: HostArray, block: int, y: Array, sign: int = 0
    ) -> None:
        """Decode sign bits. If sign is 0, store the result in y; otherwise y += sign * result."""
        given = self._unpack(scales, bits)
        self.launch("sign_unpack", *given, y, y.size, block, scales.size, bits.size, sign)

    def add_and_keep(self, values: Array, residual: Array) -> None:
        """Add the error-feedback `residual` to `values` in place; copy the sum to `residual`."""
        self.launch("add_and_keep", values, residual, values.size)

    def topk(self, x: Array, k: int) -> tuple[HostArray, HostArray]:
        """Select the k elements of largest magnitude.

        Only the upper 16 of the 31 magnitude bits are compared. Ties go to the lowest indices, and
        NaN counts as largest.

        Returns:
            Ascending indices (k,) int32 and values (k,) float32.
        """
        index, value = np.empty(k, np.int32), np.empty(k, np.float32)
        self.launch("topk", x, index, value, x.size, k)
        return index, value

    def topk_feedback(
        self, x: Array, residual: Array, k: int, hint: HostArray
    ) -> tuple[HostArray, HostArray]:
        """Add the error-feedback residual to x, copy the sum to `residual`, and run `topk`.

        Args:
            hint: (1,) uint32 threshold estimate that saves passes over x. Start at 0 and pass the
                same array in every call.
        """
        index, value = np.empty(k, np.int32), np.empty(k, np.float32)
        self.launch("topk_feedback", x, residual, hint, index, value, x.size, k)
        return index, value

    def topk_pack(self, index: HostArray, value: HostArray, packet: HostArray) -> None:
        """Encode ascending indices (k,) and their values in uint16 `packet` (2, capacity).

        For each entry, the packet stores the distance from the previous index minus one, and the
        value as bfloat16. A distance that does not fit in 16 bits is bridged by filler entries
        whose value is zero. Unused entries are zero.
        """
        self.launch("topk_pack", index, value, packet, index.size, packet.shape[1])

    def topk_unpack(self, packet: HostArray, y: Array, sign: int = 1) -> bool:
        """Compute y[index] += sign * value for every (index, value) that `topk_pack` has encoded.

        Returns:
            Whether all values are finite.
        """
        finite = np.empty(1, np.uint8)
        self.launch("topk_unpack", packet, y, finite, packet.shape[1], y.size, sign)
        return bool(finite[0])

    def half_pack(self, x: Array, out: HostArray) -> None:
        """Round x to `out` (n,), float16 or bfloat16. Overflow gives infinity."""
        is_bfloat16 = int(out.dtype == BFLOAT16)
        self._pack(
            lambda bits: self.launch("half_pack", x, bits, x.size, is_bfloat16), out.view(np.uint16)
        )

    def half_unpack(self, half: HostArray, y: Array, sign: int = 0) -> None:
        """Convert `half` (n,) to float32: y = half if sign is 0, otherwise y += sign * half."""
        is_bfloat16 = int(half.dtype == BFLOAT16)
        self.launch(
            "half_unpack", *self._unpack(half.view(np.uint16)), y, y.size, is_bfloat16, sign
        )

    def _pack(self, kernel: Callable[..., None], *packet: Array) -> None:
        """Call `kernel` to fill the arrays that make up a compressed packet."""
        kernel(*packet)

    def _unpack(self, *packet: Array) -> tuple[Array, ...]:
        """Return the parts of a compressed packet as arrays that the kernels can read."""
        return packet
