"""`index` on several files, with inferred and named roles, and with a range of rows."""

import numpy as np
from _common import report
from _files import convert, normal, write_hdf5

for name, rows in {"a.h5": 12, "b.h5": 9}.items():
    arrays = {"x": normal(rows, 3, 2), "more/z": normal(rows, 4), "label": np.arange(rows) % 3}
    write_hdf5(name, arrays)
report(
    inferred=convert("index a.h5 b.h5"),
    named=convert("index b.h5 a.h5 --feature more/z --label x --rows 5:15"),
)
