"""`shard` on HDF5 arrays: inferred roles, shuffling, missing values, and float labels."""

import numpy as np
from _common import report
from _files import convert, normal, write_hdf5

write_hdf5("plain.h5", {"images": normal(20, 4, 4, 3), "labels": np.arange(20) // 7})
gaps = np.where(normal(20, 3) > 1, np.nan, normal(20, 3))
write_hdf5("gaps.h5", {"x": gaps, "y": normal(20, 2), "unused": normal(20)})
report(
    plain=convert("shard plain.h5"),
    shuffled=convert("shard plain.h5 --shuffle"),
    missing=convert("shard gaps.h5 --feature x --label y --missing mean"),
)
