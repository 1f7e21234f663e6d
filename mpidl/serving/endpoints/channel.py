"""A file-based front end, for servers on nodes that clients cannot reach over TCP.

A request is FOLDER/in/MODEL/NAME.npz with the named inputs. The response is
FOLDER/out/MODEL/NAME.npz, or NAME.json for an error. A request is deleted only after its response
is written, so a restarted server resumes with the rest. FOLDER/models.json lists the models.
"""

from __future__ import annotations

import asyncio
import os
import stat
import zipfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import EllipsisType
from typing import Any

import msgspec
import numpy as np

from mpidl.base.files import write_atomically, write_file, writing
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.errors import DataError, wrap
from mpidl.serving.client.query import (
    DAMAGED,
    Arrays,
    fit_inputs,
    join_responses,
    read_npz,
    slice_requests,
    take_request,
)
from mpidl.serving.client.rest import ModelDescription
from mpidl.serving.protocol.endpoint import MODELS
from mpidl.serving.protocol.errors import ServingError, TooLarge, Unavailable
from mpidl.serving.server import InferRequest, Server, gather_or_cancel

POLL = 0.1  # seconds
MAX_FILES = 16  # requests processed concurrently; the others wait in the folder
MAX_BATCHES = 64  # batches in the server's queue, over all files
ATTEMPTS = 3  # tries before `Unavailable` is reported to the client
PAUSE = 5.0  # seconds before an answer that could not be written is tried again
SUFFIX = ".npz"


class FileEndpoint:
    """Serves the request files in a folder, which is created if it is missing.

    Helper threads access the files. The event loop passes them a snapshot of the models, and skips
    the requests that were in progress during a listing.
    """

    def __init__(self, server: Server, folder: Path) -> None:
        self._server = server
        self._folder = folder
        self._models_json = b""
        self._tasks: dict[Path, asyncio.Task[None]] = {}
        self._attempts: dict[Path, int] = {}
        self._batches = asyncio.Semaphore(MAX_BATCHES)
        self._last_error = ""
        self._prepare(describe_models(server))

    def _prepare(self, models: list[ModelDescription]) -> None:
        """Create the folders and write the list of models. Runs in a helper thread."""
        with writing(self._folder):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            for kind in ("in", "out"):
                for model in models:
                    (self._folder / kind / model.name).mkdir(0o700, parents=True, exist_ok=True)
            text = msgspec.json.encode(models)
            if text != self._models_json:
                write_file(self._folder / MODELS, text)
        self._models_json = text

    async def run(self) -> None:
        """Poll for requests and answer them until canceled."""
        while True:
            try:
                await asyncio.to_thread(self._prepare, describe_models(self._server))
                # A request in progress may be answered and deleted after the thread has listed it
                in_progress = set(self._tasks)
                for path, model in await asyncio.to_thread(self._list):
                    if len(self._tasks) < MAX_FILES and path not in in_progress:
                        self._start(path, model)
                self._last_error = ""
            except (OSError, DataError) as error:  # the file system may recover
                if str(error) != self._last_error:
                    self._last_error = str(error)
                    logger.error(f"the channel {self._folder}: {error}")
            await asyncio.sleep(POLL)

    def _list(self) -> list[tuple[Path, str]]:
        """Return the waiting request files with their model names, oldest first."""
        requests = []
        for model in decode_json(self._models_json, list[ModelDescription]):
            with os.scandir(self._folder / "in" / model.name) as entries:
                for entry in entries:
                    if entry.name.endswith(SUFFIX) and not entry.name.startswith("."):
                        with suppress(FileNotFoundError):
                            modified = entry.stat(follow_symlinks=False).st_mtime_ns
                            requests.append((modified, Path(entry.path), model.name))
        return [(path, model) for _, path, model in sorted(requests)]

    def _start(self, path: Path, model: str) -> None:
        task = asyncio.create_task(self._answer(path, model))
        self._tasks[path] = task
        task.add_done_callback(lambda _: self._tasks.pop(path))

    async def _answer(self, path: Path, model: str) -> None:
        """Write the response to a request file; keep the request if it should be retried."""
        out = self._folder / "out" / model / path.name
        try:
            try:
                outputs = await self._compute(path, model)
            except Unavailable:
                self._attempts[path] = self._attempts.get(path, 0) + 1
                if self._server.draining or self._attempts[path] < ATTEMPTS:
                    return
                raise
            await asyncio.to_thread(_write, out, outputs)
        except Exception as error:
            failure = wrap(error, "answering a request")
            text = failure.text if isinstance(failure, ServingError) else str(failure)
            body = msgspec.json.encode({"error": text})
            try:
                await asyncio.to_thread(write_file, out.with_suffix(".json"), body)
            except (OSError, DataError) as unwritten:  # the request stays until there is room
                logger.error(f"the answer to {path} cannot be written: {unwritten}")
                await asyncio.sleep(PAUSE)
                return
        self._attempts.pop(path, None)
        with suppress(OSError):
            path.unlink()

    async def _compute(self, path: Path, model: str) -> Arrays:
        """Return the outputs for all samples in a request file."""
        most = self._server.settings.max_request_bytes
        size = await asyncio.to_thread(check_archive, path, most)
        with self._server.reserved(size):
            arrays = await asyncio.to_thread(_read, path)
            about = describe_model(self._server, model)
            inputs = fit_inputs(arrays, about, path)

            async def send(rows: slice | EllipsisType) -> Arrays:
                async with self._batches:
                    batch = list(take_request(about, inputs, rows).items())
                    answer = await self._server.infer(InferRequest(model, "", "", batch), version)
                return {spec.name: array for spec, array in answer.outputs}

            with self._server.admit_parts(model) as version:
                parts = await gather_or_cancel(map(send, slice_requests(about, inputs)))
            return join_responses(parts)

    async def finish(self) -> None:
        """Wait for the requests in progress, up to `drain_timeout`."""
        if self._tasks:
            _, late = await asyncio.wait(
                list(self._tasks.values()), timeout=self._server.settings.drain_timeout
            )
            for task in late:
                task.cancel()


@asynccontextmanager
async def serve_files(server: Server, folder: Path | None) -> AsyncIterator[None]:
    """Serve the request files in `folder` inside a `with` block; do nothing if `folder` is None.

    Raises:
        DataError: The folder cannot be written.
    """
    if folder is None:
        yield
        return
    channel = FileEndpoint(server, folder)
    task = asyncio.create_task(channel.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        await channel.finish()


def describe_model(server: Server, name: str) -> ModelDescription:
    """Describe a model for clients. Raises ServingError if it is not loaded."""
    version = server.repository.find(name, "")
    about, ranks = version.about, sum(worker.alive for worker in version.workload.workers)
    most = version.settings.max_batch_size
    details = about.spec, about.origin, about.step_spec
    return ModelDescription(name, about.inputs, about.outputs, most, max(1, ranks), *details)


def describe_models(server: Server) -> list[ModelDescription]:
    """Describe all loaded models."""
    models = []
    for name in server.repository.settings.models:
        with suppress(ServingError):
            models.append(describe_model(server, name))
    return models


def check_archive(path: Path, most: int) -> int:
    """Return the uncompressed size of a request archive without reading its arrays.

    Raises:
        TooLarge: The size exceeds `most` bytes.
        DataError: The path is not a regular zip file.
    """
    try:
        if not stat.S_ISREG(path.lstat().st_mode):
            raise ValueError("it is a link or a folder")
        with zipfile.ZipFile(path) as archive:
            size = sum(member.file_size for member in archive.infolist())
    except DAMAGED as error:
        raise _malformed(path, error) from error
    if size > most:
        raise TooLarge(
            f"the request has {size} bytes, more than {most} (max_request_bytes)",
            remedy="send fewer samples at once",
            setting="server.max_request_bytes",
            file=path,
        )
    return size


def _read(path: Path) -> Arrays:
    try:
        return read_npz(path)
    except DAMAGED as error:
        raise _malformed(path, error) from error


def _malformed(path: Path, error: Exception) -> DataError:
    return DataError(
        f"cannot be read: {error}",
        where=path.name,
        remedy="save the inputs by name with numpy.savez under a temporary file name, then rename "
        "the file",
        file=path,
    )


def _write(path: Path, outputs: dict[str, Any]) -> None:
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    strings = {name: array.astype(str) for name, array in outputs.items() if array.dtype == object}
    with write_atomically(path) as partial, open(partial, "wb") as file:
        np.savez(file, allow_pickle=False, **outputs | strings)
