"""A client that exchanges files with a server (`mpidl serve --channel`) instead of using TCP."""

from __future__ import annotations

import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading, sharedfs, write_atomically, writing
from mpidl.base.files.decoding import decode_json
from mpidl.data.sources.source import unusable
from mpidl.errors import UNDECODABLE, ConfigError, DataError, PlatformError
from mpidl.serving.client.query import DAMAGED, read_npz
from mpidl.serving.client.rest import ModelDescription
from mpidl.serving.protocol.endpoint import FILE, MODELS

POLL = 0.05  # seconds
MAX_SAMPLES = 1 << 20  # of a file
MAX_BYTES = 1 << 24  # of models.json, or of an error


class FolderClient:
    """Writes requests into a folder and waits for the response files.

    Args:
        folder: The folder that was given to `mpidl serve --channel`.
        wait: Timeout for each response in seconds.
        model: Name of the model that `infer` runs.
    """

    def __init__(self, folder: Path, wait: float, model: str = "") -> None:
        self._model = model
        self.where = str(folder)
        self._folder = folder
        self._wait = wait

    def close(self) -> None:
        """Do nothing: there is no connection."""

    def models(self) -> list[ModelDescription]:
        """Return the served models.

        Their `max_batch_size` is replaced by a large value, because the server itself splits each
        request file into batches.
        """
        models: list[ModelDescription] = _decode(self._folder / MODELS, list[ModelDescription])
        return [
            msgspec.structs.replace(model, max_batch_size=model.max_batch_size and MAX_SAMPLES)
            for model in models
        ]

    def no_model(self, name: str, models: list[str]) -> ConfigError:
        """Return the error for a model that is not served."""
        remedy = f"choose one with --model: {', '.join(models[:20])}"
        return ConfigError(f"there is no model {name!r}", file=self.where, remedy=remedy)

    def infer(self, inputs: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
        """Run the model on named input arrays of shape (rows, ...) and return its outputs.

        Raises:
            ConfigError: The server rejects the request.
            PlatformError: No response arrives within `wait`; the request is withdrawn.
            DataError: The folder cannot be written or read.
        """
        name, key = self._model, uuid.uuid4().hex
        arrays = {k: a.astype(bytes) if a.dtype == object else a for k, a in inputs.items()}
        request = self._folder / "in" / name / f"{key}.npz"
        answer = self._folder / "out" / name / request.name
        refusal = answer.with_suffix(".json")
        try:
            with writing(request), write_atomically(request) as partial, open(partial, "wb") as f:
                np.savez(f, allow_pickle=False, **arrays)
            if self._await(answer, refusal) == refusal:
                what = _decode(refusal, dict[str, str]).get("error", "")[:2000]
                raise ConfigError(f"the server says: {what}", file=self.where)
            try:
                return read_npz(answer)
            except DAMAGED as error:
                raise unusable(error, answer, "send the request again") from error
        finally:
            for path in (request, answer, refusal):
                with suppress(OSError):
                    path.unlink()

    def _await(self, path: Path, other: Path) -> Path:
        """Wait until either of two files exists, and return that file."""
        end = time.monotonic() + self._wait
        while True:
            for each in (path, other):
                if sharedfs.exists(each):
                    return each
            if time.monotonic() >= end:
                raise PlatformError(
                    f"no server answers within {self._wait:g} s",
                    file=self.where,
                    remedy="check that a server runs with --channel and this folder (squeue), or "
                    "wait longer with --wait",
                )
            time.sleep(POLL)


def find_channel(path: Path, wait: float) -> bool:
    """Return whether `path` is the request folder of `mpidl serve --channel`.

    Args:
        wait: Seconds to wait for a starting server to write models.json or endpoint.json.
    """
    end = time.monotonic() + wait
    while True:
        sharedfs.refresh(path / MODELS)
        if (path / MODELS).is_file():
            return True
        known = path.suffix == ".json" or path.is_file() or (path / FILE).is_file()
        if known or time.monotonic() >= end:
            return False
        time.sleep(POLL)


def _decode(path: Path, kind: Any) -> Any:
    with reading(path), open(path, "rb") as file:
        content = file.read(MAX_BYTES)
    try:
        return decode_json(content, kind)
    except UNDECODABLE as error:
        what = f"was not written by an mpidl server: {str(error)[:300]}"
        raise DataError(what, file=path, remedy="start the server again") from error
