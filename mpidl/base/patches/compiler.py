"""Makes `torch.compile` split its graphs at gradient buckets, as it does for PyTorch's DDP."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from typing import Any

from torch import Tensor

from mpidl.base.log import logger
from mpidl.base.patches.replace import ACTIVE_DDP, GRAPH_SPLITTER


@cache
def _flat_splitter() -> type:
    original: Any = GRAPH_SPLITTER.current()

    class FlatSplitter(original):  # type: ignore[misc]
        def __init__(self, bucket_bytes_cap: int, **options: Any) -> None:
            super().__init__(bucket_bytes_cap, **options | {"first_bucket_cap": bucket_bytes_cap})

        def add_param(self, bucket: Any, parameter: Tensor, name: str) -> None:
            # PyTorch adds the size of the storage, which here is the whole flat buffer.
            size = bucket.size + parameter.numel() * parameter.element_size()
            super().add_param(bucket, parameter, name)
            bucket.size = size

        def compile_fn(self, *args: Any, **options: Any) -> Any:
            try:
                return super().compile_fn(*args, **options)
            except Exception as error:  # as with activation checkpoints in older versions
                compiled = self.backend_compile_fn(*args, **options)
                reason = f"{type(error).__name__}: {error}".partition("\n")[0]
                logger.info(f"a compiled graph cannot be split to send gradients early: {reason}")
                return compiled

    return FlatSplitter


@contextmanager
def splitting_graphs(bucket_bytes: int) -> Iterator[None]:
    """Split the graphs that are compiled in a `with` block after each `bucket_bytes` of parameters.

    The backward pass of a graph is one autograd node, which returns all its gradients at its end.
    """
    with (
        GRAPH_SPLITTER.replaced(_flat_splitter()),
        ACTIVE_DDP.replaced(SimpleNamespace(bucket_bytes_cap=bucket_bytes)),
    ):
        yield
