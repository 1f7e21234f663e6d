"""`index` and `shard` with one sample in each group."""

from _common import report
from _files import convert, normal, write_hdf5

arrays = {f"s{n}/x": normal(11, 4, 3)[n] for n in range(11)}
write_hdf5("groups.h5", arrays | {f"s{n}/y": n % 2 for n in range(11)})
options = "groups.h5 --sample-per group --feature x --label y"
report(index=convert(f"index {options}"), shard=convert(f"shard {options}"))
