"""Accuracy of the tiny resnet on class folders, compared with a shuffling PyTorch loop.

Writes 10,000 Fashion-MNIST images as class folders, and runs shard, init, check, train and predict
with default settings. The mean accuracy on the 10,000 test images must be within 1.5 points of a
plain PyTorch loop with the same model and recipe, and of the same files in random order.

python scripts/bench/data/class_folders.py runs/class-folders [--epochs 5]

Results are kept in the folder, so the command resumes if it is interrupted. It needs PyTorch,
Pillow, and the Debian package dataset-fashion-mnist or its files in the folder FASHION_MNIST.
"""

from __future__ import annotations

import argparse
import gzip
import json
import math
import os
import re
import statistics
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from mpidl.data import Reader
from mpidl.observe.table import markdown_table

IMAGES, TOLERANCE = 10_000, 1.5
REFERENCES = ("PyTorch", "random order")
RANKS = {"1 rank": 1, "2 ranks": 2, "4 ranks": 4, "random order": 1}


def mpidl(folder: Path, ranks: int, *arguments: str) -> None:
    command = ["mpirun", "-n", str(ranks), "mpidl", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")


def write_folders(prefix: str, folder: Path) -> None:
    source = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))
    images, labels = (
        np.frombuffer(gzip.decompress((source / name).read_bytes()), np.uint8, offset=header)
        for name, header in (
            (f"{prefix}-images-idx3-ubyte.gz", 16),
            (f"{prefix}-labels-idx1-ubyte.gz", 8),
        )
    )
    for index, image in enumerate(images.reshape(-1, 28, 28)[:IMAGES]):
        (folder / str(labels[index])).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / str(labels[index]) / f"{index}.png")


def prepare(folder: Path) -> None:
    """Write the datasets, and the settings of `mpidl init` with the model replaced."""
    write_folders("train", folder / "images")
    write_folders("t10k", folder / "test-images")
    shard = "shard", "images", "--split", "0.9,0.1", "--overwrite", "--out"
    mpidl(folder, 1, *shard, "sorted")
    mpidl(folder, 1, *shard, "shuffled", "--shuffle")
    mpidl(folder, 1, "shard", "test-images", "--overwrite", "--out", "test")
    mpidl(folder, 1, "init", "sorted", "--out", "init.toml", "--overwrite")
    model = '[model]\nname = "resnet"\nsize = "tiny"\n\n'
    text = re.sub(r"(?ms)^\[model\].*?(?=^\[)", model, (folder / "init.toml").read_text())
    (folder / "run.toml").write_text(text)


def read(folder: Path) -> tuple[Any, Any]:
    with Reader(folder) as reader:
        arrays = reader.read([(0, len(reader))])
    return arrays["image"], arrays["label"]


def train_mpidl(folder: Path, name: str, seed: int, epochs: int) -> float:
    ranks, run = RANKS[name], f"runs/{name.replace(' ', '-')}-{epochs}-{seed}"
    settings = [f"train.seed={seed}", f"train.epochs={epochs}", f"train.output={run}"]
    settings += ["data.train=shuffled/train"] if name == "random order" else []
    options = [word for setting in settings for word in ("--set", setting)]
    if seed == 0:
        mpidl(folder, ranks, "check", "run.toml", *options)
    mpidl(folder, ranks, "train", "run.toml", "--auto-resume", *options)
    mpidl(folder, ranks, "predict", run, "test", "--out", f"{run}/test.npz", "--overwrite")
    with np.load(folder / run / "test.npz") as predicted:
        return float((predicted["label"] == read(folder / "test")[1]).mean())


def build_resnet() -> Any:
    """Return the tiny resnet as a PyTorch module: four basic blocks of 8 to 64 channels."""
    from torch import nn

    def convolve(inputs: int, outputs: int, kernel: int, stride: int) -> list[Any]:
        conv = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False)
        return [conv, nn.BatchNorm2d(outputs)]

    class Block(nn.Module):  # type: ignore[misc]
        def __init__(self, inputs: int, outputs: int) -> None:
            super().__init__()
            stride = outputs // inputs
            first, second = convolve(inputs, outputs, 3, stride), convolve(outputs, outputs, 3, 1)
            self.body = nn.Sequential(*first, nn.ReLU(), *second)
            self.shortcut = nn.Sequential(*convolve(inputs, outputs, 1, 2) if stride > 1 else ())

        def forward(self, x: Any) -> Any:
            return (self.body(x) + self.shortcut(x)).relu()

    blocks = map(Block, (8, 8, 16, 32), (8, 16, 32, 64))
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    model = nn.Sequential(*convolve(1, 8, 3, 1), nn.ReLU(), *blocks, *head)
    for weight in (weight for weight in model.parameters() if weight.dim() > 1):
        nn.init.kaiming_normal_(weight, nonlinearity="linear")  # LeCun normal, as in mpidl
    return model


def train_pytorch(folder: Path, seed: int, epochs: int) -> float:
    """Train with the recipe of run.toml; return the test accuracy of the best validated epoch."""
    import torch
    from torch.nn import functional
    from torch.utils.data import DataLoader, TensorDataset

    recipe = tomllib.loads((folder / "run.toml").read_text())
    optim, padding = recipe["optim"], recipe["augment"]["crop"]["padding"]
    torch.manual_seed(seed)
    (x, y), validation, test = (
        (torch.tensor(images)[:, None].float(), torch.tensor(labels))
        for images, labels in (read(folder / n) for n in ("sorted/train", "sorted/test", "test"))
    )
    model, mean, std = build_resnet(), x.mean(), x.std()
    padded = TensorDataset(functional.pad((x - mean) / std, [padding] * 4), y)
    loader = DataLoader(padded, recipe["train"]["global_batch"], shuffle=True)
    optimizer = torch.optim.AdamW(
        model.parameters(), optim["lr"], weight_decay=optim["weight_decay"]
    )
    warmup, steps = optim["warmup_epochs"] * len(loader), epochs * len(loader)

    def factor(step: int) -> float:
        if step < warmup:
            return float(min((step + 1) / warmup, 1))
        return (1 + math.cos(math.pi * (step - warmup) / (steps - warmup))) / 2

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def accuracy(images: Any, labels: Any) -> float:
        outputs = torch.cat([model.eval()((part - mean) / std) for part in images.split(250)])
        return float((outputs.argmax(1) == labels).float().mean())

    schedule, best = torch.optim.lr_scheduler.LambdaLR(optimizer, factor), (0.0, {})
    for _ in range(epochs):
        model.train()
        for images, labels in loader:
            corners = torch.randint(2 * padding + 1, (len(images), 2)).tolist()
            crops = [
                a[:, i : i + 28, j : j + 28] for a, (i, j) in zip(images, corners, strict=True)
            ]
            optimizer.zero_grad()
            functional.cross_entropy(model(torch.stack(crops)), labels).backward()
            optimizer.step()
            schedule.step()
        if (score := accuracy(*validation)) > best[0]:
            best = score, {name: value.clone() for name, value in model.state_dict().items()}
    model.load_state_dict(best[1])
    return accuracy(*test)


def measure(folder: Path, name: str, seed: int, epochs: int) -> float:
    """Return the test accuracy in percent, from the folder if it has been measured."""
    path = folder / f"{name.replace(' ', '-')}-{epochs}-{seed}.json"
    if not path.exists():
        is_plain = name == "PyTorch"
        result = (
            train_pytorch(folder, seed, epochs)
            if is_plain
            else train_mpidl(folder, name, seed, epochs)
        )
        path.write_text(json.dumps(100 * result))
    return float(json.loads(path.read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--epochs", type=int, help="default: as mpidl init chooses")
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    args = parser.parse_args()
    if not (args.folder / "run.toml").exists():
        prepare(args.folder)
    epochs = args.epochs or tomllib.loads((args.folder / "run.toml").read_text())["train"]["epochs"]
    results: dict[str, list[float]] = {name: [] for name in ("PyTorch", *RANKS)}
    for seed in range(args.seeds):
        for name, values in results.items():
            values.append(measure(args.folder, name, seed, epochs))
    means = {name: statistics.mean(values) for name, values in results.items()}
    rows = [
        {"run": name, "epochs": epochs, "mean accuracy (%)": f"{means[name]:.2f}"}
        | {f"seed {seed}": f"{value:.2f}" for seed, value in enumerate(values)}
        for name, values in results.items()
    ]
    print(markdown_table(rows))
    gap = max(abs(means[name] - means[other]) for name in RANKS for other in REFERENCES)
    print(f"largest difference from a reference: {gap:.2f} points (limit: {TOLERANCE})")
    sys.exit(gap > TOLERANCE)


if __name__ == "__main__":
    main()
