"""The arrays and columns of a regression on an HDF5 file that has ids."""

import numpy as np
from _common import command, report, summarize
from _files import normal, read_header, write_hdf5
from _runs import train

write_hdf5("raw.h5", {"x": normal(20, 4), "y": normal(20, 2), "id": 100 + 3 * np.arange(20)})
command("index raw.h5 --feature x --label y --out index")
train("data.train=index data.validation=index", "run")
results = {}
for source in ("raw.h5", "index"):
    command(f"predict run {source} --out {source}.csv")
    command(f"predict run {source} --out {source}.npz")
    with np.load(f"{source}.npz") as file:
        values = [[*file["value"].shape], summarize(file["value"])]
    results[source] = [read_header(f"{source}.csv"), values]
report(**results)
