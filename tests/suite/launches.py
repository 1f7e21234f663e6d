"""How the process of a test is started: on how many ranks, and in which environment."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.paths import ROOT
from tests.suite.warm import stub

HOST = "host"  # the environment of pytest itself
EMULATED_GPUS = "cuda", "rocm", "cupy"  # the modes of tests.gpu.mock_torch


class UnavailableError(Exception):
    """This machine lacks an environment, so its tests are skipped."""


@dataclass(frozen=True)
class Launch:
    """A way to start pytest. With 0 ranks, it starts without mpirun."""

    ranks: int = 0
    environment: str = HOST

    def __str__(self):
        if self.environment != HOST:
            return self.environment
        if self.ranks:
            return f"ranks{self.ranks}"
        return HOST

    def prepare(self, is_warm):
        """Return the command that starts pytest, and the variables that it needs."""
        python = Path(sys.executable)
        variables = {}
        if self.environment in EMULATED_GPUS:
            from tests.gpu import mock_torch

            if obstacle := mock_torch.find_obstacle():
                raise UnavailableError(obstacle)
            variables["MPIDL_TEST_DEVICE"] = self.environment
        elif self.environment == "fresh":
            variables["MPIDL_TEST_POOL"] = "0"
        elif self.environment != HOST:
            python = find_python(self.environment)
            variables["PYTHONPATH"] = str(ROOT)
            variables["PATH"] = f"{python.parent}:{os.environ['PATH']}"
        command = [str(python), "-m", "pytest"]
        if is_warm and self.environment == HOST:
            command = [str(python), "-m", stub.__name__]
        if self.ranks:
            command = ["mpirun", "-n", str(self.ranks), *command, "--with-mpi"]
        return command, variables

    @property
    def setup(self):
        """The arguments of scripts/setup.sh that create the environment, if it needs any."""
        if self.environment == "real-cupy":
            return "cuda"
        if self.environment.startswith("torch-"):
            return f"version {self.environment.removeprefix('torch-')}"
        return None


def find_python(environment):
    setup = Launch(environment=environment).setup
    if setup is None:
        raise pytest.UsageError(f"unknown environment {environment!r}; see pytest --markers")
    python = Path(sys.prefix, *setup.split(), "bin/python")
    if not python.exists():
        raise UnavailableError(f"needs scripts/setup.sh {setup}")
    return python


def list_launches(item):
    """Return the launches that a test's markers request, with the main launch first."""
    counts = [0]
    if marker := item.get_closest_marker("ranks"):
        # Nothing divides evenly between 3 ranks, so they detect the most.
        counts = sorted(marker.args, key=lambda count: (count != 3, count != 2))
    elif item.get_closest_marker("mpi"):
        counts = [2]
    environments = [HOST]
    if marker := item.get_closest_marker("environments"):
        environments = marker.args
    return [
        Launch(count, environment)
        for environment in environments
        for count in counts
        if environment == HOST or count in (0, 2)
    ]


LAUNCH = pytest.StashKey[Launch]()


class Repetition(pytest.Item):
    """A test under a further launch, such as `test_sum[int32-ranks4]`. A worker runs it."""

    def __init__(self, *, original, **arguments):
        super().__init__(**arguments)
        self.original = original
        self.own_markers.extend(original.own_markers)
        self.keywords.update({marker.name: marker for marker in self.own_markers})

    def runtest(self):
        raise NotImplementedError("only a worker can run a repetition")

    def reportinfo(self):
        return *self.original.reportinfo()[:2], self.name


def expand_launches(item):
    """Return the test, and a repetition of it for each further launch."""
    main, *further = list_launches(item)
    item.stash[LAUNCH] = main
    items = [item]
    for launch in further:
        name = f"{item.name}[{launch}]"
        if item.name.endswith("]"):
            name = f"{item.name[:-1]}-{launch}]"
        repetition = Repetition.from_parent(item.parent, name=name, original=item)
        repetition.stash[LAUNCH] = launch
        items.append(repetition)
    return items


def get_original(item):
    return item.original if isinstance(item, Repetition) else item


def install_needs(items, environment):
    """Run scripts/setup.sh for each optional component that the tests need."""
    setups = {item.stash[LAUNCH].setup for item in items} - {None}
    setups |= {name for item in items for mark in item.iter_markers("needs") for name in mark.args}
    for setup in sorted(setups):
        # If it fails, it prints the cause, and the tests are skipped.
        command = [ROOT / "scripts/setup.sh", *setup.split()]
        subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=False)
