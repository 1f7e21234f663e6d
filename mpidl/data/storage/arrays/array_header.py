"""Describes how an HDF5 dataset is stored, so that it can be read without the HDF5 library.

Section numbers refer to the HDF5 File Format Specification, version 3.0.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from msgspec import Meta

from mpidl.data.storage.arrays.file_bytes import ReadBytes
from mpidl.data.storage.hdf5 import h5py

GZIP = 1  # HDF5's filter ids
SHUFFLE = 2
FLETCHER32 = 3
MAX_CHUNK_BYTES = 1 << 32
MAX_PROBED_CHUNKS = 1 << 22  # locating them takes about a minute
_LAYOUT_MESSAGE = 0x08
_CONTINUATION_MESSAGE = 0x10
_UNFILTERED_EDGES = 0x01  # a flag of layout messages from version 4 on
_Size = Annotated[int, Meta(ge=0, le=1 << 62)]


class ArrayHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """The storage of one HDF5 dataset.

    Attributes:
        dtype: NumPy's code with the byte order, such as ">i2". Booleans are "|u1".
        access: "contiguous"; "btree" for chunks in a version 1 B-tree, HDF5's default; "probe" for
            chunks that only HDF5 can locate; "library" if HDF5 must also read the values.
        address: File offset of the values or of the B-tree; 0 if no chunk was written.
        base: Size of the user block, from whose end HDF5 counts addresses.
        chunks: Shape of a chunk.
        filters: Filter ids in the order of writing.
        fill: One element of an unwritten chunk; empty for zero.
    """

    shape: Annotated[tuple[_Size, ...], Meta(max_length=32)]
    dtype: Annotated[str, Meta(pattern="^[<>|]([iu][1248]|f[248]|f16)$")]
    access: Literal["contiguous", "btree", "probe", "library"] = "library"
    address: _Size = 0
    base: _Size = 0
    chunks: tuple[Annotated[int, Meta(ge=1)], ...] = ()
    filters: Annotated[tuple[Literal[1, 2, 3], ...], Meta(max_length=3)] = ()
    fill: bytes = b""

    def __post_init__(self) -> None:
        if self.is_chunked and not (
            len(self.chunks) == len(self.shape) > 0 and self.chunk_bytes < MAX_CHUNK_BYTES
        ):
            raise ValueError(f"chunks of {self.chunks} are invalid for the shape {self.shape}")

    @property
    def is_chunked(self) -> bool:
        return self.access in ("btree", "probe")

    @property
    def chunk_bytes(self) -> int:
        return math.prod(self.chunks) * np.dtype(self.dtype).itemsize

    @property
    def grid(self) -> tuple[int, ...]:
        """Return the number of chunks along each axis."""
        return tuple(-(-size // chunk) for size, chunk in zip(self.shape, self.chunks, strict=True))

    def as_one_row(self) -> ArrayHeader:
        """Return the header with a new first axis, for an HDF5 dataset that is a single sample."""
        return msgspec.structs.replace(self, shape=(1, *self.shape), chunks=(1, *self.chunks))


def describe_array(dataset: Any, read: ReadBytes) -> ArrayHeader:
    """Return the header of an h5py dataset from `trusted_dataset`; `read` reads its file."""
    properties = dataset.id.get_create_plist()
    pipeline = [properties.get_filter(index) for index in range(properties.get_nfilters())]
    codes = tuple(code for code, *_ in pipeline)
    item = (dataset.dtype.itemsize,)
    if (
        len({GZIP, SHUFFLE, FLETCHER32}.intersection(codes)) < len(codes)
        or any(code == SHUFFLE and values != item for code, _, values, _ in pipeline)
        # Numbers with padding bits or a custom exponent need HDF5's conversion.
        or dataset.id.get_type() != h5py.h5t.py_create(dataset.dtype, logical=True)
    ):
        return _describe_values(dataset)
    fill = b""
    if has_declared_fill(dataset):
        fill = np.array(dataset.fillvalue, dataset.dtype).tobytes()
    return msgspec.structs.replace(describe_storage(dataset, read), filters=codes, fill=fill)


def has_declared_fill(dataset: Any) -> bool:
    """Return whether unwritten parts of an h5py dataset read as a value that its author chose."""
    properties = dataset.id.get_create_plist()
    is_declared = properties.fill_value_defined() == h5py.h5d.FILL_VALUE_USER_DEFINED
    return bool(is_declared and properties.get_fill_time() != h5py.h5d.FILL_TIME_NEVER)


def _describe_values(dataset: Any) -> ArrayHeader:
    dtype = "|u1" if dataset.dtype.kind == "b" else dataset.dtype.str
    return ArrayHeader(dataset.shape or (), dtype)


def describe_storage(dataset: Any, read: ReadBytes) -> ArrayHeader:
    """Return where an h5py dataset is stored, without regard to its filters and fill value."""
    header = _describe_values(dataset)
    replace = msgspec.structs.replace
    if not dataset.size:
        return header
    if dataset.chunks is None:
        # With a user block, HDF5 reports an offset even for storage that is not allocated.
        offset = dataset.id.get_offset() if dataset.id.get_storage_size() else None
        return header if offset is None else replace(header, access="contiguous", address=offset)
    file_properties = h5py.h5i.get_file_id(dataset.id).get_create_plist()
    base = file_properties.get_userblock()
    header = replace(header, chunks=dataset.chunks, base=base)
    if file_properties.get_sizes() != (8, 8) or header.chunk_bytes >= MAX_CHUNK_BYTES:
        return header
    address = h5py.h5g.get_objinfo(dataset.id).objno[0]
    messages = _read_messages(read, base, address)
    layout = next((body for kind, _, body in messages if kind == _LAYOUT_MESSAGE), b"\0")
    count = math.prod(header.grid)
    if layout[0] == 3 and count < 1 << 62:  # IV.A.2.i
        root = int.from_bytes(layout[3:11], "little", signed=True)
        return replace(header, access="btree", address=0 if root == -1 else base + root)
    if layout[0] > 3 and not layout[2] & _UNFILTERED_EDGES and count <= MAX_PROBED_CHUNKS:
        return replace(header, access="probe")
    return header


def find_address_field(file: bytearray, address: int) -> int:
    """Return where the object header at `address` stores the address of its values or B-tree."""
    content = np.frombuffer(file, np.uint8)
    messages = _read_messages(lambda offset, size: content[offset : offset + size], 0, address)
    ((offset, layout),) = [(at, body) for kind, at, body in messages if kind == _LAYOUT_MESSAGE]
    assert file[address] == 1 and layout[0] == 3, "later versions have checksums or other indexes"
    is_chunked = layout[1] == 2  # the number of axes then precedes the address (IV.A.2.i)
    return offset + 2 + is_chunked


def _read_messages(read: ReadBytes, base: int, address: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, offset and body of each message of a valid object header (IV.A.1)."""
    start = base + address
    prefix = read(start, 34).tobytes()
    if prefix.startswith(b"OHDR"):
        flags = prefix[5]
        at = 6 + (16 if flags & 0x20 else 0) + (4 if flags & 0x10 else 0)
        end = at + (1 << (flags & 0x03))
        blocks = [(start + end, int.from_bytes(prefix[at:end], "little"))]
        head = struct.Struct("<BH3x" if flags & 0x04 else "<BHx")
        margin = 4  # further blocks begin with a signature and end with a checksum
    else:
        blocks = [(start + 16, int.from_bytes(prefix[8:12], "little"))]
        head = struct.Struct("<HH4x")
        margin = 0
    for extent in blocks:
        block = read(*extent).tobytes()
        at = 0
        while at + head.size <= len(block):
            kind, size = head.unpack_from(block, at)
            at += head.size + size
            body = block[at - size : at]
            if kind == _CONTINUATION_MESSAGE:
                offset, length = struct.unpack_from("<QQ", body)
                following = (base + offset + margin, length - 2 * margin)
                if following not in blocks:
                    blocks.append(following)
            yield kind, extent[0] + at - size, body
