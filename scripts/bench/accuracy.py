"""Scores the models of `mpidl init` on public datasets, beside scikit-learn's gradient boosting.

    python scripts/bench/accuracy.py [NAME ...]

Each file is downloaded once into runs/accuracy. Both libraries get the samples of the same
`mpidl shard --split 0.6,0.2,0.2`, and are scored on its test set.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from urllib.request import urlopen

import numpy as np
from sklearn import ensemble, metrics

import mpidl
from mpidl.data import Reader

FOLDER = Path("runs/accuracy")
HOST = "https://raw.githubusercontent.com"
BROWNLEE = "jbrownlee/Datasets/d20fcb6402ae34e653d4513b00f39257bb37ed7f"
GERON = "ageron/data/2ea73147454d2ff8c8a933913be4606f05b352ca"
SEABORN = "mwaskom/seaborn-data/71e2436a092d714350de0fc409ca8a8714e7e78f"
R_DATASETS = "vincentarelbundock/Rdatasets/cc03c29690889dbe83089f5206e2422db8c3f71f/csv"
MAX_BYTES = 1 << 24
SCORERS = {
    "accuracy": metrics.accuracy_score,
    "r2": metrics.r2_score,
    "rmse": metrics.root_mean_squared_error,
}


class Dataset(NamedTuple):
    """A file at `HOST`, a key of `SCORERS`, and the options of `mpidl shard`."""

    path: str
    metric: str
    options: str


DATASETS = {
    "housing": Dataset(f"{GERON}/housing/housing.csv", "r2", "--label median_house_value"),
    "planets": Dataset(f"{SEABORN}/planets.csv", "accuracy", "--label method"),
    "red wine": Dataset(f"{BROWNLEE}/winequality-red.csv", "accuracy", "--label column12"),
    "autos": Dataset(f"{BROWNLEE}/auto_imports.csv", "r2", "--label column26"),
    "abalone": Dataset(f"{BROWNLEE}/abalone.csv", "r2", "--label column9 --real-labels"),
    "sonar": Dataset(f"{BROWNLEE}/sonar.csv", "accuracy", "--label column61"),
    "meat spectra": Dataset(
        f"{R_DATASETS}/modeldata/meats.csv", "r2", "--label fat --read 'water=drop protein=drop'"
    ),
    "sunspots": Dataset(
        f"{BROWNLEE}/monthly-sunspots.csv", "rmse", "--label Sunspots --frames 24 --ahead 6"
    ),
    "temperature": Dataset(
        f"{BROWNLEE}/daily-min-temperatures.csv", "rmse", "--label Temp --frames 14 --ahead 1"
    ),
}


def download(path: str) -> Path:
    file = FOLDER.absolute() / Path(path).name
    if not file.exists():
        with urlopen(f"{HOST}/{path}", timeout=60) as response:
            file.write_bytes(response.read(MAX_BYTES))
    return file


def read_samples(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    with Reader(folder) as reader:
        arrays = reader.read([(0, len(reader))])
    labels = arrays["label"]
    return arrays["features"].reshape(len(labels), -1), labels


def measure(dataset: Dataset, folder: Path, seed: int) -> list[float]:
    """Return the test scores of mpidl, of its linear baseline, and of gradient boosting."""
    folder.mkdir(exist_ok=True)
    file = shlex.quote(str(download(dataset.path)))
    split = f"--missing mean --split 0.6,0.2,0.2 --seed {seed}"
    commands = (
        f"shard {file} {dataset.options} {split} --out data",
        "init data",
        f"train run.toml --set train.seed={seed} --set train.output=run",
    )
    with (folder / "log.txt").open("w") as log:
        for command in commands:
            words = [sys.executable, "-m", "mpidl", *shlex.split(command), "--overwrite"]
            subprocess.run(words, cwd=folder, stdout=log, stderr=log, check=True)
    result = mpidl.load(folder / "run").baselines["result"]
    boosting = ensemble.HistGradientBoostingRegressor(random_state=seed)
    if dataset.metric == "accuracy":
        boosting = ensemble.HistGradientBoostingClassifier(random_state=seed)
    boosting.fit(*read_samples(folder / "data/train"))
    features, labels = read_samples(folder / "data/test")
    return [
        result["model"][dataset.metric],
        result["baselines"]["linear"]["metrics"][dataset.metric],
        SCORERS[dataset.metric](labels, boosting.predict(features)),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(DATASETS))
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    FOLDER.mkdir(parents=True, exist_ok=True)
    print("| dataset | metric | mpidl | linear model | gradient boosting |")
    for name in args.names:
        dataset = DATASETS[name]
        scores = [measure(dataset, FOLDER / name, seed) for seed in range(args.seeds)]
        means = " | ".join(f"{score:#.3g}" for score in np.mean(scores, axis=0))
        print(f"| {name} | {dataset.metric} | {means} |", flush=True)


if __name__ == "__main__":
    main()
