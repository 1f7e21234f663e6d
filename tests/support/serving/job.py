"""A server under mpirun, its model and its expected responses."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import open_file
from tests.jobs.helpers import Job, finish, mpidl, start
from tests.support.jobs.results import children_of
from tests.support.jobs.small_run import CONFIG, blobs, write

MODELS = """
[models.cnn]
path = "run"
max_batch_size = 16
[models.single]
versions = {{3 = "{folder}/run", 7 = "run/checkpoints/step-00000009.h5"}}
version_policy = "all"
outputs = ["probability"]
max_batch_size = 1
"""
IMAGES = blobs(8, 5)["image"]
LIFE = 1800  # seconds for all tests of a server


class Serving:
    """A running server, which is open to any client unless `authenticates`."""

    def __init__(
        self,
        path: Path,
        *mpirun: str,
        ranks: int = 2,
        options: tuple[str, ...] = (),
        authenticates: bool = False,
    ) -> None:
        ports = (
            "--http-port",
            "0",
            "--grpc-port",
            "0",
            *options,
            *["--no-auth"] * (not authenticates),
        )
        command = (*mpirun, "mpidl", "serve", str(path), *ports)
        self.process = start(ranks, *command, limit=LIFE)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        found = re.findall(r"//([\d.:]+)", line)
        if len(found) != 2:
            pytest.fail(f"no server: {line}\n{finish(self.process).err}")
        self.http, self.grpc = found

    @property
    def ranks(self) -> list[int]:
        """Their processes, by rank."""
        found = {}
        for pid in children_of(self.process.pid):
            content = Path(f"/proc/{pid}/environ").read_bytes()
            if rank := re.search(rb"OMPI_COMM_WORLD_RANK=(\d+)", content):
                found[int(rank[1])] = pid
        return [found[rank] for rank in sorted(found)]

    def stop(self) -> Job:
        os.kill(self.ranks[0], signal.SIGTERM)
        return finish(self.process)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run, its predictions for IMAGES, and models.toml."""
    made = tmp_path_factory.mktemp("serve")
    write(made / "train", blobs(500, 0))
    write(made / "test", blobs(101, 1), 2)
    write(made / "new", {"image": IMAGES, "label": np.zeros(8, np.int64)}, 1)
    (made / "run.toml").write_text(CONFIG.format(folder=made))
    assert mpidl(2, "train", str(made / "run.toml"), "--set", "train.max_steps=9").status == 0
    out = ("predict", str(made / "run"), str(made / "new"), "--out", str(made / "p.h5"))
    assert mpidl(1, *out).status == 0
    (made / "models.toml").write_text(MODELS.format(folder=made))
    return made


@pytest.fixture(scope="module")
def expected(folder: Path) -> np.ndarray:
    with open_file(folder / "p.h5") as file:
        found: np.ndarray = file["probability"][...]
    return found


@pytest.fixture(scope="module")
def server(folder: Path) -> Iterator[Serving]:
    made = Serving(folder / "models.toml")
    yield made
    job = made.stop()
    assert job.status == 75, job.err


def tensor(module: Any, images: np.ndarray, **options: Any) -> Any:
    made = module.InferInput("image", images.shape, "FP32")
    made.set_data_from_numpy(images.astype(np.float32), **options)
    return made
