"""Compressors as earlier releases made them (see `mpidl.former`)."""

from __future__ import annotations

from msgspec.structs import replace

from mpidl.compression import Compressor


def add_error_feedback(inner: Compressor) -> Compressor:
    """A compressor that adds what it leaves out of a step to the next one."""
    return type(inner)(replace(inner.options, error_feedback=True), seed=inner.seed)
