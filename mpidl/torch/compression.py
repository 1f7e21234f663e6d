"""Horovod's compressors for single tensors and for gradients."""

from __future__ import annotations

from inspect import getattr_static
from typing import Any

import torch

from mpidl.errors import ConfigError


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
    setting = getattr(compression, "name", compression) or "none"
    base = Half if setting == Half.name else TensorCompressor
    is_custom = hasattr(compression, "compress") and any(
        getattr_static(compression, member, None) is not getattr_static(base, member)
        for member in ("compress", "decompress", "dtype")
    )
    if is_custom and isinstance(setting, str):
        name = getattr(compression, "__name__", type(compression).__name__)
        raise ConfigError(
            f"gradients cannot be sent with the methods or the dtype of the compressor {name}",
            where="compression",
            remedy='pass Compression.fp16, or one of mpidl\'s compressors, such as "bf16"',
            agreed=True,
        )
    return setting
