"""Horovod's compressors for single tensors and for gradients."""

from __future__ import annotations

from typing import Any

import torch


class TensorCompressor:
    """The identity compressor, and the base class of the others.

    Attributes:
        name: The value of `sync.compression` that optimizers use.
        dtype: The dtype in which single tensors are sent, or None to keep theirs.
    """

    name = "none"
    dtype: Any = None

    @classmethod
    def compress(cls, tensor: Any) -> tuple[Any, Any]:
        """Return the tensor to send and the context for `decompress`."""
        if cls.dtype is None or not tensor.is_floating_point():
            return tensor, None
        return tensor.to(cls.dtype), tensor.dtype

    @classmethod
    def decompress(cls, tensor: Any, context: Any) -> Any:
        """Cast a received tensor back to its original dtype."""
        return tensor if context is None else tensor.to(context)


class Half(TensorCompressor):
    """Sends floating-point tensors as fp16."""

    name, dtype = "fp16", torch.float16


class Compression:
    """Horovod's compressors. Optimizers also accept the name of any mpidl compressor."""

    none = TensorCompressor
    fp16 = Half


def settings_of(compression: Any) -> Any:
    """Convert a `compression` argument to a value of the setting `sync.compression`."""
    return getattr(compression, "name", compression) or "none"
