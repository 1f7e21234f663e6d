"""Small generated stand-ins for the files that the manual's examples read."""

from __future__ import annotations

import gzip
import struct
from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image

from tests.jobs.manual.terminal import Terminal

SPECIES = np.array(["fir", "oak", "pine"])


def plants(rows: int, seed: int = 0) -> pd.DataFrame:
    """Return a table whose four measurements separate the three species."""
    rng = np.random.default_rng(seed)
    kind = np.arange(rows) % 3
    values = rng.normal(3 * kind[:, None], 0.5, (rows, 4)).round(3)
    table = pd.DataFrame(values, columns=["height", "width", "leaf", "root"])
    return table.assign(species=SPECIES[kind])


def reactor(rows: int, seed: int) -> pd.DataFrame:
    """Return a table whose `yield` is linear in temperature and pressure."""
    rng = np.random.default_rng(seed)
    temperature, pressure = rng.uniform(20, 80, rows).round(2), rng.uniform(1, 5, rows).round(2)
    target = (0.5 * temperature + 4 * pressure).round(3)
    return pd.DataFrame({"temperature": temperature, "pressure": pressure, "yield": target})


def vectors(rows: int, classes: int = 3, seed: int = 0) -> dict[str, np.ndarray]:
    """Return features `x` of shape (rows, 5) and well separated classes `y`."""
    rng = np.random.default_rng(seed)
    y = np.arange(rows) % classes
    return {"x": rng.normal(2 * y[:, None], 0.5, (rows, 5)).astype(np.float32), "y": y}


def images(count: int, size: int = 28) -> dict[str, np.ndarray]:
    """Return gray images of ten classes; the class is the position of a bright stripe."""
    rng = np.random.default_rng(count)
    label = (np.arange(count) % 10).astype(np.uint8)
    image = rng.integers(0, 100, (count, size, size), dtype=np.uint8)
    image[np.arange(count), 4 + 2 * label] += 150
    return {"image": image, "label": label}


def write_idx(path: Path, array: np.ndarray) -> None:
    """Write bytes in the compressed IDX format of Fashion-MNIST."""
    header = struct.pack(f">4B{array.ndim}I", 0, 0, 8, array.ndim, *array.shape)
    path.write_bytes(gzip.compress(header + array.tobytes()))


def write_photos(folder: Path, per_class: int, seed: int = 0, size: int = 0) -> None:
    """Write one folder of photos per species, in its own color. Sizes vary unless given."""
    rng = np.random.default_rng(seed)
    for channel, name in enumerate(SPECIES):
        (folder / name).mkdir(parents=True)
        for number in range(per_class):
            shape = (size, size) if size else rng.integers(40, 160, 2)
            pixels = rng.integers(0, 100, (*shape, 3), dtype=np.uint8)
            pixels[..., channel] += 150
            Image.fromarray(pixels).save(folder / name / f"{name}{number}.png")


def corpus(words: int) -> str:
    """Return a text in which each word is followed by one of two others."""
    vocabulary = ["In ", "the ", "beginning ", "was ", "a ", "word.\n"]
    steps = np.random.default_rng(0).integers(1, 3, words).cumsum() % len(vocabulary)
    return "".join(vocabulary[step] for step in steps)


def write_config(
    terminal: Terminal, name: str = "mine", *, epochs: int = 2, more: str = ""
) -> None:
    """Write run.toml: an MLP on data/NAME with the output runs/NAME. `more` is appended."""
    terminal.save(
        "run.toml",
        f'data = {{ train = "data/{name}/train", validation = "data/{name}/test" }}',
        'model = { name = "mlp", hidden = [16] }',
        'optim = { name = "adam", lr = 0.03 }',
        f'train = {{ epochs = {epochs}, global_batch = 24, output = "runs/{name}" }}',
        more,
    )


def prepare_run(terminal: Terminal, *, epochs: int = 2, classes: int = 3, more: str = "") -> None:
    """Write mine.npz, the dataset data/mine and run.toml, whose epochs have 20 steps."""
    np.savez(terminal.folder / "mine.npz", **vectors(600, classes))
    terminal.prepare("shard mine.npz --out data/mine --split 0.8,0.2")
    write_config(terminal, epochs=epochs, more=more)


def train_model(terminal: Terminal, name: str, source: str, model: str, *options: str) -> None:
    """Shard the file `source` with `options`, and train `model` (a TOML table) into runs/NAME."""
    terminal.save(
        f"{name}.toml",
        f'data = {{ train = "data/{name}/train", validation = "data/{name}/test" }}',
        f"model = {model}",
        'optim = { name = "adam", lr = 0.01 }',
        f'train = {{ epochs = 3, global_batch = 16, output = "runs/{name}" }}',
    )
    shard = f"shard {source} --out data/{name} --split 0.8,0.2 {' '.join(options)}"
    terminal.prepare(shard, f"train {name}.toml")


def train_gpt(terminal: Terminal, name: str) -> None:
    """Train a tiny language model with a context of 32 bytes into runs/NAME."""
    terminal.save("corpus.txt", corpus(600))
    train_model(terminal, name, "corpus.txt", '{ name = "gpt", size = "tiny" }', "--window 32")
