"""The file from which an exported model loads other weights; load.c.in reads it.

It holds `MAGIC`, the 8 bytes of the architecture, the arrays, and the CRC-32 of all that. Numbers
are little-endian.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from collections.abc import Mapping

import numpy as np

MAGIC = b"mpidlw\x00\x01"  # ends with the version of the format


def pack_weights(
    arrays: Mapping[str, np.ndarray], structure: object
) -> tuple[bytes, dict[str, object]]:
    """Return the content of the file, and the placeholders of load.c.in.

    Args:
        arrays: All arrays of the C file, by name. Integers are indices, and belong to the
            architecture, so that no file can make the code read out of bounds.
        structure: Whatever else must be equal in two models, as JSON values.
    """
    loaded = {name: array for name, array in arrays.items() if array.dtype.kind == "f"}
    forms = [
        [array.dtype.name, array.size] if name in loaded else array.tolist()
        for name, array in arrays.items()
    ]
    architecture = hashlib.sha256(json.dumps([forms, structure]).encode()).digest()[:8]
    parts = (array.astype(array.dtype.newbyteorder("<")).tobytes() for array in loaded.values())
    content = b"".join([MAGIC, architecture, *parts])
    content += zlib.crc32(content).to_bytes(4, "little")
    return content, {
        "magic": ", ".join(map(str, MAGIC)),
        "architecture": f"{int.from_bytes(architecture, 'little'):016x}",
        "file_bytes": len(content),
        "loaded_arrays": "\n".join(f"    LOADED({name})," for name in loaded),
    }
