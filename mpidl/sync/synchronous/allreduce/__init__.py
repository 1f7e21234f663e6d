"""Synchronous data-parallel SGD by an all-reduce of gradients."""

from typing import TYPE_CHECKING

from mpidl.base.registry import export_lazily
from mpidl.sync.synchronous.allreduce.strategy import AllReduce

if TYPE_CHECKING:
    from mpidl.sync.synchronous.allreduce.noise import NoiseScale

__all__ = ["AllReduce", "NoiseScale"]

export_lazily(__name__, "mpidl.sync.synchronous.allreduce.noise:NoiseScale")
