"""Keeps the pages of mapped weight files out of resident memory while a module is constructed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from mpidl.adapter.memory import release_mapped_pages
from mpidl.adapter.sharded.construction import loading_in_this_thread
from mpidl.adapter.sharded.pager import function_name

CASTS = frozenset({"to", "float", "bfloat16", "half"})


class _ReleasingPages(TorchFunctionMode):  # type: ignore[misc]
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = function_name(func), kwargs or {}
        source: Any = args[0] if len(args) else None
        is_view = name == "asarray" and kwargs == {"dtype": torch.uint8}
        if is_view and isinstance(source, torch.UntypedStorage):
            # safetensors' call reads the first byte, for which the kernel maps up to 2 MiB.
            return torch.empty(0, dtype=torch.uint8, device=source.device).set_(source)
        result = func(*args, **kwargs)
        is_plain = type(source) in (torch.Tensor, torch.nn.Parameter)
        if name in CASTS and is_plain and result is not source and source.layout == torch.strided:
            release_mapped_pages(source)
        for part in source if name in ("stack", "cat") and isinstance(source, list) else ():
            if type(part) is torch.Tensor and part.layout == torch.strided:  # as of merged experts
                release_mapped_pages(part)
        return result


@contextmanager
def releasing_mapped_pages() -> Iterator[None]:
    """Release each tensor's part of a mapped file after it has been converted. No value changes."""
    with loading_in_this_thread(), _ReleasingPages():  # a mode applies only to its own thread
        yield
