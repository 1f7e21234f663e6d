"""Compare a call of a loaded model on one sample with the bare forward pass of its network.

python scripts/bench/overhead/loaded_model.py
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from functools import partial

import numpy as np
from turns import compare

import mpidl
from mpidl.nn import Dense, Model
from mpidl.report.table import markdown_table

CALLS = 500


def time_calls(function: Callable[[np.ndarray], object], x: np.ndarray) -> float:
    start = time.process_time()
    for _ in range(CALLS):
        function(x)
    return (time.process_time() - start) / CALLS


def measure(hidden: tuple[int, ...], dtype: str) -> dict[str, object]:
    layers = [*(Dense(width, activation="tanh") for width in hidden), Dense(2)]
    model = Model(layers, (3,), mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(0)
    scaling = mpidl.Normalization(model, {"x": ([1, 2, 3], 2)}, {"y": ([5, 6], 3)})
    with tempfile.TemporaryDirectory() as folder:
        loaded = mpidl.load_model(mpidl.save_model(f"{folder}/m.h5", model, scaling), model.ops)
    x = np.ones((1, 3), dtype)
    calls = {"forward": model.forward, "loaded model": loaded}
    cells = compare({name: partial(time_calls, call, x) for name, call in calls.items()}, "µs", 15)
    return {"hidden units": ", ".join(map(str, hidden)), "dtype": dtype, **cells}


if __name__ == "__main__":
    dtypes = "float32", "float64"
    print(markdown_table([measure(hidden, t) for hidden in ((8,), (64, 64)) for t in dtypes]))
