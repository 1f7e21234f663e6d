"""PyTorch implementations of the kernels of gradient compression, for GPUs without CuPy.

They take the arguments that `mpidl.backend.table` lists, and never make the host wait.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

WORD = 0xFFFFFFFF


def _by_block(x: Tensor, block: int) -> Tensor:
    """Return a vector as rows of `block` elements, padded with zeros."""
    missing = -len(x) % block
    return (torch.cat([x, x.new_zeros(missing)]) if missing else x).view(-1, block)


def _store(values: Tensor, y: Tensor, sign: int) -> None:
    values = values.view(-1)[: len(y)]
    if sign:
        y.add_(values, alpha=sign)
    else:
        y.copy_(values)


def _uniform(count: int, seed: int, device: torch.device) -> Tensor:
    """Return the random numbers in [0, 1) of `hashed` in kernels/cuda/compress.cu."""
    # The factors are taken modulo 2^32 into the range of int32, so that int64 cannot overflow.
    x = torch.arange(count, device=device).mul_(0x9E3779B9 - (1 << 32)).add_(seed)
    for shift, factor in (16, 0x7FEB352D), (15, 0x846CA68B - (1 << 32)):
        x &= WORD
        x ^= x >> shift
        x *= factor
    x &= WORD
    x ^= x >> 16
    return (x >> 8).float().mul_(2.0**-24)


def int8_pack(
    x: Tensor, scales: Tensor, q: Tensor, n: int, block: int, blocks: int, seed: int
) -> None:
    rows = _by_block(x, block)
    peak = rows.abs().amax(1, keepdim=True)
    is_finite = peak.isfinite()
    is_scaled = is_finite & (peak > 1e-37)
    scale = (peak / 127).masked_fill_(~is_scaled, 0).masked_fill_(~is_finite, torch.nan)
    scales.copy_(scale.view(-1))
    inverse = (torch.full_like(peak, 127) / peak).masked_fill_(~is_scaled, 0)
    noise = _uniform(rows.numel(), seed, x.device).view_as(rows)
    rounded = (rows * inverse).add_(noise).add_(256).floor_().sub_(256).clamp_(max=127)
    q.view(torch.int8).copy_(rounded.masked_fill_(~is_finite, 1).view(-1)[:n])


def int8_unpack(
    scales: Tensor, q: Tensor, y: Tensor, n: int, block: int, blocks: int, sign: int
) -> None:
    _store(_by_block(q.view(torch.int8), block) * scales[:, None], y, sign)


def _bit_places(like: Tensor) -> Tensor:
    return torch.arange(8, dtype=torch.uint8, device=like.device)


def sign_pack(
    x: Tensor, scales: Tensor, bits: Tensor, n: int, block: int, blocks: int, count: int
) -> None:
    elements = (n - block * torch.arange(blocks, device=x.device)).clamp_(max=block)
    torch.div(_by_block(x, block).abs().sum(1), elements, out=scales)
    signs = _by_block((x >= 0).to(torch.uint8), 8)
    bits.copy_((signs << _bit_places(x)).sum(1, dtype=torch.uint8))


def sign_unpack(
    scales: Tensor, bits: Tensor, y: Tensor, n: int, block: int, blocks: int, count: int, sign: int
) -> None:
    signs = ((bits[:, None] >> _bit_places(y)) & 1).view(-1)[:n].float().mul_(2).sub_(1)
    _store(_by_block(signs, block) * scales[:, None], y, sign)


def half_pack(x: Tensor, out: Tensor, n: int, bfloat16: int) -> None:
    out.view(torch.bfloat16 if bfloat16 else torch.float16).copy_(x)


def half_unpack(x: Tensor, y: Tensor, n: int, bfloat16: int, sign: int) -> None:
    _store(x.view(torch.bfloat16 if bfloat16 else torch.float16), y, sign)


def add_and_keep(values: Tensor, residual: Tensor, n: int) -> None:
    residual.copy_(values.add_(residual))


def zero_nonfinite(x: Tensor, n: int) -> None:
    x.nan_to_num_(0.0, 0.0, 0.0)


def orthonormalize(x: Tensor, rows: int, cols: int) -> None:
    for col in range(cols):
        earlier = x[:, :col].double()
        column = x[:, col].double()
        for least in (0.0, 0.5):
            column -= earlier @ (column @ earlier)
            norm = torch.linalg.vector_norm(column)
            column *= norm.reciprocal().masked_fill_(norm <= least, 0)
        x[:, col] = column


COMPRESSION: dict[str, Callable[..., None]] = {
    kernel.__name__: kernel
    for kernel in (
        *(int8_pack, int8_unpack, sign_pack, sign_unpack, half_pack, half_unpack),
        *(add_and_keep, zero_nonfinite, orthonormalize),
    )
}
