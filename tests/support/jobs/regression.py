"""The data and configuration of a regression run."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from tests.jobs.helpers import mpidl

CONFIG = """
[data]
train = "{folder}/train"
test = "{folder}/test"
[model]
name = "unet"
size = "tiny"
[loss]
name = "mse"
[optim]
name = "adam"
lr = 0.01
[train]
epochs = 6
global_batch = 16
micro_batches = 4
log_every = 1
output = "{folder}/run"
"""


def fields(samples: int, seed: int) -> dict[str, np.ndarray]:
    """Smooth periodic fields (16, 16), and a soft sign of them (16, 16, 1)."""
    rng = np.random.default_rng(seed)
    noise = np.fft.rfft2(rng.standard_normal((samples, 16, 16)))
    noise[:, 4:-3] = 0
    noise[:, :, 4:] = 0
    x = np.fft.irfft2(noise)
    x /= x.std()
    mean = (x + np.roll(x, 1, 1) + np.roll(x, 1, 2)) / 3
    return {
        "field": x.astype(np.float32),
        "target": np.tanh(3 * mean)[..., None].astype(np.float32),
    }


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A data set of fields, made by the command line, and the configuration of a run."""
    for name, samples, seed in (("train", 320, 0), ("test", 48, 1)):
        np.savez(tmp_path / f"{name}.npz", **fields(samples, seed))
        arguments = ("--out", str(tmp_path / name), "--label", "target", "--json")
        job = mpidl(2, "shard", str(tmp_path / f"{name}.npz"), *arguments)
        assert job.status == 0 and "regression" in job.err, job.err
    (tmp_path / "run.toml").write_text(CONFIG.format(folder=tmp_path))
    return tmp_path
