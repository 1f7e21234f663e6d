"""An encrypted prediction file that all ranks write in parallel.

The incomplete file has the layout of a plain `PredictionFile`, but each chunk of each dataset is
encrypted in place with AES-GCM and a random nonce. Nonces and tags are stored in the dataset
`seals`. Class names and units are omitted because they would leak information. Rank 0 broadcasts
the key, and stores its wrapped form so that the prediction can resume. When all chunks are done,
rank 0 writes the final sealed file.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import writing
from mpidl.comm.context import Context
from mpidl.data.storage import hdf5
from mpidl.errors import DataError
from mpidl.inference.results.layout import PredictionLayout
from mpidl.inference.results.output import ABOUT
from mpidl.inference.results.store import SUMS, PredictionFile
from mpidl.storage import ROOM, ChunkCipher, choose_protection

SEALS, HEADER = "seals", "sealed header"


class SealedStore(PredictionFile):
    """A `PredictionFile` whose chunks are encrypted."""

    def __init__(
        self,
        final: Path,
        layout: PredictionLayout,
        context: Context,
        *,
        restart: bool,
        is_private: bool = False,
    ) -> None:
        self._secret = b"", b""  # key and identity
        self._protection = choose_protection(layout.seal_for, context)
        super().__init__(final, layout, context, restart=restart, is_private=is_private)
        self._secret = context.bcast_object(self._secret, tuple[bytes, bytes])
        self._cipher = ChunkCipher(self._secret)

    def _prepare(self, restart: bool) -> dict[str, int]:
        offsets = super()._prepare(restart)
        with writing(self.path), hdf5.open_file(self.path) as file:
            stored = file[HEADER][...].tobytes()
        self._secret, readers = ChunkCipher.open_secret(stored, self.path)
        if not readers <= {recipient.key for recipient in self._protection.recipients}:
            raise DataError(
                "the interrupted prediction is encrypted for someone who is no longer a recipient",
                file=self.path,
                option="--restart",
                remedy="start again with --restart",
            )
        return offsets

    def _shapes(self) -> dict[str, tuple[tuple[int, ...], str]]:
        shapes = super()._shapes()
        parts = len(self._published_shapes()) - 1
        shapes[SEALS] = (self.layout.chunks, parts, ChunkCipher.SEAL_BYTES), "u1"
        shapes[HEADER] = (ROOM,), "u1"
        return shapes

    def _note(self, file: Any) -> None:
        key = self._protection.create_key()
        assert key is not None
        file[HEADER][...] = np.frombuffer(ChunkCipher.create_header(key), np.uint8)
        file.attrs[ABOUT] = self._about()

    def _part(self, name: str) -> int:
        """Return the index of a dataset among the encrypted datasets."""
        return [*self.layout.columns, SUMS].index(name)

    def _put(self, name: str, chunks: NDArray[np.int64], array: NDArray[Any], offset: int) -> None:
        first = self.layout.rows(int(chunks[0]))[0]
        for index, chunk in enumerate(map(int, chunks)):
            low, high = (row - first for row in self.layout.rows(chunk))
            part = array[index : index + 1] if name == SUMS else array[low:high]
            self._seal(name, chunk, part, offset)
            offset += part.nbytes

    def _seal(self, name: str, chunk: int, array: NDArray[Any], offset: int) -> None:
        """Encrypt and write one chunk of a dataset."""
        if not array.nbytes:
            return
        plain = array.reshape(-1).view(np.uint8).data
        ciphertext, seal = self._cipher.encrypt(plain, f"{chunk} {name}")
        self._write(np.frombuffer(ciphertext, np.uint8), offset)
        parts = self._shapes()[SEALS][0][1]
        place = (chunk * parts + self._part(name)) * ChunkCipher.SEAL_BYTES
        self._write(np.frombuffer(seal, np.uint8), self._offsets[SEALS] + place)

    def _get(self, file: Any, name: str, chunk: int) -> NDArray[Any]:
        stored = np.ascontiguousarray(super()._get(file, name, chunk))
        if not stored.nbytes:
            return stored
        seal = file[SEALS][chunk, self._part(name)].tobytes()
        plain = self._decode(name, chunk, seal + stored.tobytes())
        return np.frombuffer(plain, stored.dtype).reshape(stored.shape)

    def _encode(self, name: str, chunk: int, data: bytes) -> bytes:
        encrypted, seal = self._cipher.encrypt(memoryview(data), f"{chunk} {name}")
        return bytes(seal) + bytes(encrypted)

    def _decode(self, name: str, chunk: int, data: bytes) -> bytes:
        seal, encrypted = data[: ChunkCipher.SEAL_BYTES], data[ChunkCipher.SEAL_BYTES :]
        is_whole = len(seal) == ChunkCipher.SEAL_BYTES
        plain = self._cipher.decrypt(encrypted, seal, f"{chunk} {name}") if is_whole else None
        if plain is None:
            raise DataError(
                f"chunk {chunk} of {name!r} is not authentic: it was damaged or modified",
                file=self.path,
                column=name,
                remedy="start again with --restart",
            )
        return plain

    def _create_key(self) -> Any:
        return self._protection.create_key()
