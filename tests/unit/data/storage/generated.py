"""Generates HDF5 files with random storage layouts, and opens them as datasets."""

from __future__ import annotations

import zlib

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from mpidl.data import Field, Reader, Shard
from mpidl.data.schema.manifest import load_manifest, new_manifest, save_manifest
from mpidl.data.storage.hdf5 import h5py, stored_dtype
from mpidl.storage import content_sha256

DTYPES = ["?", "u1", "i1", "i2", "u2", "i4", "u4", "i8", "u8", "f2", "f4", "f8"]


def write_random_file(path, rng):
    """Write the HDF5 dataset "x", and return whether only HDF5 can read its values."""
    dtype = np.dtype(rng.choice(DTYPES)).newbyteorder(rng.choice(["<", ">"]))
    shape = (int(rng.integers(1, 40)), *rng.integers(1, 9, rng.integers(4)).tolist())
    if rng.random() < 0.1:
        shape = (int(rng.integers(200, 900)), 512)  # several tasks, and a tall B-tree
    values = rng.integers(0, rng.choice([2, 120, 60_000]), shape).astype(dtype)
    options = {"track_order": rng.random() < 0.3, "track_times": rng.random() < 0.3}
    filters = []
    is_chunked = rng.random() < 0.9
    if is_chunked:
        unlimited = rng.random(len(shape)) < 0.25
        options["maxshape"] = tuple(np.where(unlimited, None, shape))
        chunks = rng.integers(1, np.minimum(shape + 3 * unlimited, 99) + 1).tolist()
        options["chunks"] = (chunks[0], *(shape[1:] if rng.random() < 0.3 else chunks[1:]))
        filters = list(rng.permutation(["deflate", "shuffle", "fletcher32"])[: rng.integers(4)])
        options["dcpl"] = properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
        for name in filters:
            getattr(properties, f"set_{name}")()
        if not filters and rng.random() < 0.2:
            properties.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
        if rng.random() < 0.08:
            options["compression"] = "lzf"
    if rng.random() < 0.4:
        options["fillvalue"] = dtype.type(7)
    libver = str(rng.choice(["earliest", "v108", "latest"]))
    user_block = int(rng.choice([0, 0, 512, 4096]))
    with h5py.File(path, "w", libver=libver, userblock_size=user_block) as file:
        dataset = file.create_dataset("x", shape, dtype, **options)
        for index in range(rng.choice([0, 7])):  # so that the object header is continued
            file[f"between/{index}"] = 0
            dataset.attrs[f"a{index}"] = np.zeros(40)
        if is_chunked:
            write_chunks(dataset, values, filters, rng)
        else:
            dataset[...] = values
    return "compression" in options


def write_chunks(dataset, values, filters, rng):
    """Write chunks in random order. Omit some, and let some skip filters."""
    boxes = list(dataset.iter_chunks())
    omitted = rng.choice([0, 0, 0.3, 0.9])
    for index in rng.permutation(len(boxes)):
        box = boxes[index]
        if rng.random() < omitted:
            continue
        if not filters or rng.random() < 0.8:
            dataset[box] = values[box]
            continue
        chunk = np.zeros(dataset.chunks, values.dtype)
        chunk[tuple(map(slice, values[box].shape))] = values[box]
        raw = chunk.tobytes()
        mask = 0xFF
        if "deflate" in filters and rng.random() < 0.5:
            raw = zlib.compress(raw)
            mask ^= 1 << filters.index("deflate")
        dataset.id.write_direct_chunk(tuple(axis.start for axis in box), raw, mask)


def open_in_place(path, *, is_sample=False):
    """Return a reader of "x", with a manifest as 0.5.0 wrote it. No value is read yet."""
    with h5py.File(path) as file:
        shape = (1,) * is_sample + file["x"].shape
        field = Field(stored_dtype(file["x"]), shape[1:], "feature")
    status = path.stat()
    options = {"datasets": {"x": "x"}} | ({"groups": ("",)} if is_sample else {})
    shard = Shard(str(path), shape[0], status.st_size, mtime_ns=status.st_mtime_ns, **options)
    save_manifest(path.parent, new_manifest("in-place", {"x": field}, (shard,)))
    return Reader(path.parent)


def drop_block_checksums(folder):
    """Rewrite a manifest as 0.5.0 wrote it, with only a checksum for each whole shard."""
    manifest = load_manifest(folder)
    shards = tuple(
        replace(shard, sha256=content_sha256(folder / shard.file), index=UNSET)
        for shard in manifest.shards
    )
    save_manifest(folder, replace(manifest, version=5, shards=shards))
