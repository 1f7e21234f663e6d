"""Imports, writes, reads, samples and loads sharded datasets."""

from typing import TYPE_CHECKING

from mpidl.compat import with_former_names
from mpidl.data.loading.loader import Batch, Loader
from mpidl.data.loading.sampler import LaneSampler
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, Shard
from mpidl.data.storage.reader import Reader
from mpidl.registry import export_lazily

if TYPE_CHECKING:
    from mpidl.data.prepare.appending import ShardWriter
    from mpidl.data.prepare.growing.parts import FieldPart

__all__ = [
    "Batch",
    "Field",
    "FieldPart",
    "LaneSampler",
    "Loader",
    "Manifest",
    "Reader",
    "Shard",
    "ShardWriter",
]

export_lazily(
    __name__,
    "mpidl.data.prepare.appending:ShardWriter",
    "mpidl.data.prepare.growing.parts:FieldPart",
)

for _kind in (Field, Manifest):
    with_former_names(_kind)
