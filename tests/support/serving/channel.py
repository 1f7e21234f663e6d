"""Sends requests through a server's file channel."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.serving.endpoints.channel import serve_files
from tests.unit.serving.helpers import Made, with_server


def beside_channel(
    folder: Path, test: Callable[[Made, Path], Awaitable[None]], **options: Any
) -> None:
    """Run a test beside a server that answers the files of folder/channel."""

    async def run(made: Made) -> None:
        async with serve_files(made.server, folder / "channel"):
            await test(made, folder / "channel")

    with_server(folder, run, ranks=2, max_batch_size=4, **options)


async def gone(path: Path) -> None:
    """Wait until a request is answered."""
    while path.exists():
        await asyncio.sleep(0.02)


def put(folder: Path, name: str = "a", **arrays: np.ndarray) -> Path:
    path = folder / "in" / "m" / f"{name}.npz"
    partial = path.with_suffix(".partial")
    with open(partial, "wb") as file:
        np.savez(file, **arrays)
    partial.rename(path)
    return path
