"""`index` and `shard` unpack scaled values."""

from _common import report
from _files import PACKED, PACKING, as_release, convert, write_hdf5

write_hdf5("air.h5", {"t": PACKED}, {"t": PACKING})
lines = [f"{name} air.h5 --feature t" for name in ("index", "index --no-unpack", "shard")]
default = list(map(convert, lines))
with as_release("0.4.0"):
    report(default=default, with_variable=list(map(convert, lines)))
