"""Time a solver's calls of small networks in turns with ONNX Runtime, on one thread.

    scripts/setup.sh compilers && scripts/setup.sh onnxruntime
    python scripts/bench/solver/calls.py [ROUNDS [MODEL ...]]

Fortran calls the exported C file or ONNX Runtime's C API. Python calls `load_model` or an
`InferenceSession`. Times are CPU times, and the results of both sides are compared. The networks of
networks.py run if they are named, and only from Fortran. The name "grids" selects the local
convolutional networks, which compute a whole domain on both sides.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import chdir
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import networks
import numpy as np

import mpidl
from mpidl.models.architectures import fno
from mpidl.nn import Conv2D, Dense, Layer, Model, Residual
from mpidl.report.table import markdown_table

HERE = Path(__file__).resolve().parent
RUNTIME = Path(sys.prefix, "onnxruntime")
COMPILERS = "gcc -O2", "clang -O2", "gcc -O3 -march=native"
TURN_SECONDS = 0.1
Turn = Callable[[np.ndarray], tuple[float, np.ndarray]]  # gives seconds per call, and the outputs


def run(command: str, *paths: str | Path) -> str:
    done = subprocess.run([*shlex.split(command), *paths], capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command} has failed:\n{done.stderr}")
    return done.stdout


def draw_cells(count: int, inputs: int) -> np.ndarray:
    return np.random.default_rng(0).normal(size=(count, inputs)).astype(np.float32)


def save_mlp(inputs: int, outputs: int, activation: str) -> tuple[str, int]:
    layers = [*(Dense(64, activation=activation) for _ in range(3)), Dense(outputs)]
    model = Model(layers, (inputs,), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    x, y = ((np.linspace(0.1, 0.2, n), np.linspace(1, 2, n)) for n in (inputs, outputs))
    mpidl.save_model("model.h5", model, mpidl.Normalization(model, {"features": x}, {"y": y}))
    return "model.h5", inputs


def train_model_of_init() -> tuple[str, int]:
    x = draw_cells(5000, 11)
    labels = [f"y{index}" for index in range(9)]
    header = ",".join([*(f"x{index}" for index in range(11)), *labels])
    rows = np.hstack([x, np.sin(3 * x[:, :9]) + 0.2 * x[:, :9] * x[:, 2:]])  # `init` adds ramps
    np.savetxt("cells.csv", rows, "%.6g", ",", header=header, comments="")
    run(f"mpidl shard cells.csv --label {' --label '.join(labels)} --split 0.8,0.2 --out data")
    run("mpidl init data --model mlp")  # without a trial: the recipe for noisy tables
    run("mpidl train run.toml --set train.epochs=10 --set train.output=run")
    return "run", x.shape[1]


def train_module(name: str) -> tuple[str, int]:
    kind = getattr(networks, name)
    rng = np.random.default_rng(0)
    shapes = dict(kind.INPUTS) | {"y": (kind.OUTPUTS,)}
    arrays = {key: rng.normal(size=(200, *shape)).astype("f4") for key, shape in shapes.items()}
    np.savez("cells.npz", **arrays)
    features = " ".join(f"--feature {key}" for key, _ in kind.INPUTS)
    run(f"mpidl shard cells.npz {features} --label y --out data")
    Path("run.toml").write_text(
        f'data = {{ train = "data", layout = "series" }}\n'
        f'model.name = "{HERE}/networks.py:{name}"\n'
        'optim.name = "adam"\ntrain = { epochs = 1, global_batch = 50, output = "run" }\n'
    )
    run("mpidl train run.toml")
    return "run", sum(arrays[key][0].size for key, _ in kind.INPUTS)


MODULES = "ResNet", "GatedMLP", "DeepONet", "TensorBasis"
MODELS = {
    "11-64-64-64-9, ReLU": partial(save_mlp, 11, 9, "relu"),
    "8-64-64-64-4, tanh": partial(save_mlp, 8, 4, "tanh"),
    "of `init`, 11 to 9": train_model_of_init,
    **{name: partial(train_module, name) for name in MODULES},
}


def build_small_network() -> list[Layer]:
    convolution = partial(Conv2D, kernel=3, pad_mode="circular")
    return [convolution(16, relu=True), convolution(16, relu=True), convolution(2)]


def build_wide_network() -> list[Layer]:
    blocks = [Residual([Conv2D(64, 3, dilation=n, relu=True), Conv2D(64, 3)]) for n in (1, 2)]
    return [Conv2D(64, 3, relu=True), *blocks, Conv2D(2, 3)]


GRID_SIDES = 16, 256
LOCAL_MODELS: dict[str, Callable[[], list[Layer]]] = {
    "2-16-16-2, periodic": build_small_network,
    "of `init --halo 4`": partial(fno, (16, 16, 2), 2, width=24, modes=0, depth=4, stencil=3),
    "ResNet, 64 channels, dilated": build_wide_network,
}


def link_caller(name: str, *objects: str, caller: str = "caller.f90") -> Turn:
    run(f"gfortran -O2 -o {name} net_mod.f90", HERE / caller, *objects)

    def take_turn(x: np.ndarray) -> tuple[float, np.ndarray]:
        x.astype(np.float64).tofile("x.bin")
        return float(run(f"./{name}")), np.fromfile("y.bin")

    return take_turn


def link_peer(flags: str = "", caller: str = "caller.f90") -> Turn:
    headers = f"-I{RUNTIME}/include/onnxruntime/core/session"
    run(f"cc -O2 -c -I. {flags}", headers, HERE / "onnx_runtime.c")
    library = f"-L{RUNTIME}/lib", f"-Wl,-rpath,{RUNTIME}/lib", "-lonnxruntime"
    return link_caller("peer", "onnx_runtime.o", *library, caller=caller)


def time_python(call: Callable[[], object]) -> tuple[float, np.ndarray]:
    outputs = np.ravel(np.asarray(call()))
    calls = 0
    start = time.process_time()
    while (seconds := time.process_time() - start) < TURN_SECONDS:
        for _ in range(50):
            call()
        calls += 50
    return seconds / calls, outputs


def list_pairs(path: str, in_python: bool) -> Iterator[tuple[str, tuple[int, ...], Turn, Turn]]:
    """Yield the caller, the numbers of cells, mpidl's turn and ONNX Runtime's turn."""
    import onnxruntime

    run(f"mpidl export {path} net.c")
    run(f"mpidl export {path} net.onnx --input-dtype float32")
    peer = link_peer()
    for compiler in COMPILERS:
        run(f"{compiler} -c net.c")
        yield f"Fortran, `{compiler}`", (1, 1000), link_caller("ours", "net.o"), peer
    if not in_python:
        return
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession("net.onnx", options, ["CPUExecutionProvider"])
    model = mpidl.load_model(path, "numpy")
    yield (
        "Python",
        (1, 10, 100),
        lambda x: time_python(partial(model.predict, x)),
        lambda x: time_python(partial(session.run, ["value"], {"features": x})),
    )


def compare(ours: Turn, peer: Turn, x: np.ndarray, rounds: int) -> dict[str, object]:
    turns = [(ours(x), peer(x)) for _ in range(rounds)]
    np.testing.assert_allclose(*(outputs for _, outputs in turns[0]), atol=1e-4)
    times = 1e6 * np.array([[seconds for seconds, _ in pair] for pair in turns]).T
    low, high = np.quantile(times[1] / times[0], [0, 1])
    speedup = np.median(times[1]) / np.median(times[0])
    return {
        "mpidl, µs": float(np.median(times[0])),
        "ONNX Runtime, µs": float(np.median(times[1])),
        "speedup": f"{speedup:.2f} ({low:.2f} to {high:.2f})",
    }


def compare_on_grids(name: str, rounds: int) -> Iterator[dict[str, object]]:
    model = Model(LOCAL_MODELS[name](), (16, 16, 2), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    scales = (0.1, 0.2), (1.0, 2.0)
    mpidl.save_model("model.h5", model, mpidl.Normalization(model, {"u": scales}, {"y": scales}))
    run("mpidl export model.h5 net.c")
    run("gcc -O2 -c net.c")
    ours = link_caller("ours", "net.o", caller="grid_caller.f90")
    peer = link_peer("-DGRID", "grid_caller.f90")
    for side in GRID_SIDES:
        run(
            f"mpidl export model.h5 net.onnx --input-dtype float32 --grid {side},{side} --overwrite"
        )
        row = {"model": name, "points": f"{side} x {side}"}
        yield row | compare(ours, peer, draw_cells(side * side, 2), rounds)


def main(rounds: str = "7", *names: str) -> None:
    os.environ.update(ORT_DISABLE_TELEMETRY="1", OMP_NUM_THREADS="1")
    rows: list[dict[str, object]] = []
    if names == ("grids",):
        names = tuple(LOCAL_MODELS)
    for name in names or [name for name in MODELS if name not in MODULES]:
        with TemporaryDirectory() as folder, chdir(folder):
            if name in LOCAL_MODELS:
                rows += compare_on_grids(name, int(rounds))
                continue
            path, inputs = MODELS[name]()
            for caller, counts, ours, peer in list_pairs(path, name not in MODULES):
                for count in counts:
                    row = {"model": name, "caller": caller, "cells": f"{count:,}"}
                    rows.append(row | compare(ours, peer, draw_cells(count, inputs), int(rounds)))
    print(markdown_table(rows))


if __name__ == "__main__":
    main(*sys.argv[1:])
