"""Horovod's compressors for single tensors and for gradients."""

from __future__ import annotations

from typing import Any

import torch


class TensorCompressor:
    """Sends numbers as they are.

    Attributes:
        name: The compressor in `sync.compression`, which optimizers use.
        dtype: What single tensors are sent as; None: as they are.
    """

    name = "none"
    dtype: Any = None

    @classmethod
    def compress(cls, tensor: Any) -> tuple[Any, Any]:
        """What is sent, and what `decompress` needs."""
        if cls.dtype is None or not tensor.is_floating_point():
            return tensor, None
        return tensor.to(cls.dtype), tensor.dtype

    @classmethod
    def decompress(cls, tensor: Any, context: Any) -> Any:
        """What was sent, in its own precision."""
        return tensor if context is None else tensor.to(context)


class Half(TensorCompressor):
    """Sends 16 bits of each number."""

    name, dtype = "fp16", torch.float16


class Compression:
    """The compressors that Horovod has; an optimizer also takes those of mpidl by name."""

    none = TensorCompressor
    fp16 = Half


def settings_of(compression: Any) -> Any:
    """What `sync.compression` is to be: a name, or a table with a name and options."""
    return getattr(compression, "name", compression) or "none"
