"""What a user would write instead of a command: python peers.py shard|predict FILE [MODEL].

Each function imports only what it needs, and syncs its output.
"""

import os
import sys

import numpy as np

BATCH = 4096


def sync(path: str) -> None:
    os.fsync(os.open(path, os.O_RDONLY))


def store(**arrays: np.ndarray) -> None:
    import h5py

    with h5py.File("out/all.h5", "w") as file:
        for name, array in arrays.items():
            file[name] = array
    sync("out/all.h5")


def shard(path: str, engine: str = "c") -> None:
    if path.endswith(".csv"):
        import pandas as pd

        table = pd.read_csv(path, engine=engine)
        y = table.pop("label").astype("category").cat.codes.to_numpy()
        x = pd.get_dummies(table).to_numpy("f4")
    elif path.endswith(".npz"):
        x, y = map(np.load(path).get, "xy")
    elif path.endswith(".h5"):
        import h5py

        x, y = (h5py.File(path)[name][:] for name in "xy")
    else:
        import xarray

        x, y = (xarray.open_dataset(path)[name].to_numpy() for name in "xy")
    store(x=x, y=y)


def predict(path: str, model: str) -> None:
    import onnxruntime
    import pyarrow.csv

    runtime = onnxruntime.InferenceSession(model)
    (inputs,) = runtime.get_inputs()
    table = pyarrow.csv.read_csv(path)
    x = np.stack([table[f"c{n}"].to_numpy() for n in range(inputs.shape[1])], 1, dtype="f4")
    batches = (runtime.run(None, {inputs.name: x[n : n + BATCH]}) for n in range(0, len(x), BATCH))
    results = [np.concatenate(parts) for parts in zip(*batches, strict=True)]
    columns = [column for each in results[:2] for column in each.reshape(len(x), -1).T.copy()]
    names = list(map(str, range(len(columns))))
    pyarrow.csv.write_csv(pyarrow.table(columns, names), "out/all.csv")
    sync("out/all.csv")


if __name__ == "__main__":
    {"shard": shard, "predict": predict}[sys.argv[1]](*sys.argv[2:])
