"""Imports, writes, reads, samples and loads sharded datasets."""

from mpidl.compat import with_former_names
from mpidl.data.loading.loader import Batch, Loader
from mpidl.data.loading.sampler import LaneSampler
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, Shard
from mpidl.data.storage.reader import Reader

__all__ = ["Batch", "Field", "LaneSampler", "Loader", "Manifest", "Reader", "Shard"]

for _kind in (Field, Manifest):
    with_former_names(_kind)
