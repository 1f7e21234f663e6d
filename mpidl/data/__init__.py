"""mpidl's own HDF5 shards: writing, reading, sampling, loading, staging and augmentation.

Concepts and the modules that own them:

* The subpackages, in the order of use. `writing` has `ShardWriter`, whose dataset grows. `prepare`
  writes a `Source` of known length (`sources`), such as `mpidl.importers` returns. Both give shards
  and their manifest (`schema`), which `staging` can copy to the nodes. A training reads them with
  `storage`, in the order that `loading` draws, and varies them with `augment`. `custom` reads a
  user's dataset object instead.
* Seeds of a user's samples, for runs and loops: `read_sample` in `custom/dataset.py`.
* Samples from stored rows: windows, unpacking: `schema/views.py`.
* Reading HDF5 arrays without HDF5; block checksums: `storage/arrays/stored_array.py`;
  `storage/arrays/hash_tree.py`.
* The grid of a field; reading it; comparing two grids: `schema/grid.py`;
  `sources/grids/reading.py`; `schema/grid_comparison.py`.
* The axes of a field; their arrangement for a run: `schema/axes.py`;
  `mpidl/assembly/fields/arrangement.py`.
* Boxes of large samples, and samples of different sizes: `volumes.py`.
* Questions about a source: `sources/questions.py`.
"""

from typing import TYPE_CHECKING

from mpidl.base.registry import export_lazily
from mpidl.data.loading.loader import Batch, Loader
from mpidl.data.loading.sampler import LaneSampler
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, Shard
from mpidl.data.storage.reader import Reader

if TYPE_CHECKING:
    from mpidl.data.writing.parts import FieldPart
    from mpidl.data.writing.shard_writer import ShardWriter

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
    "mpidl.data.writing.shard_writer:ShardWriter",
    "mpidl.data.writing.parts:FieldPart",
)
