"""What a plain `mpidl train` imports: a built-in model on shards, from start to report."""

import subprocess
import sys

import numpy as np
import pytest

from mpidl.cli.main import main

OPTIONAL = (
    "cryptography",
    "torch",
    "mpidl.assembly.custom",
    "mpidl.launch",
    "mpidl.adapter",
    "mpidl.parallel",
    "mpidl.train.privacy",
    "mpidl.security",
    "mpidl.task.custom",
    "mpidl.torch",
    "mpidl.train.callbacks",
    "mpidl.train.step.custom",
)
SETTINGS = {
    "mpidl.parallel",
    "mpidl.parallel.section",
    *("mpidl.adapter", "mpidl.adapter.verify", "mpidl.adapter.verify.compare"),  # NumPy only
}
RUN = """
[data]
train = "data"
test = "data"
[model]
name = "mlp"
[train]
epochs = 1
global_batch = 32
output = "run"
"""
PROGRAM = """
import sys
from mpidl.cli.main import main
assert main(["train", "run.toml"]) == 0
print(*sys.modules)
"""


@pytest.fixture(scope="module")
def modules(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    x = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
    np.savez(folder / "samples.npz", x=x, y=(x[:, 0] > 0).astype(int))
    shard = ["shard", str(folder / "samples.npz"), "--label", "y", "--out", str(folder / "data")]
    assert main(shard) == 0
    (folder / "run.toml").write_text(RUN)
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    assert (folder / "run" / "report.html").is_file()
    return set(done.stdout.split())


@pytest.mark.ci
def test_optional_features_are_not_imported(modules):
    prefixes = tuple(f"{name}." for name in OPTIONAL)
    assert {name for name in modules if f"{name}.".startswith(prefixes)} <= SETTINGS


@pytest.mark.ci
def test_sharding_a_table_imports_no_layers(tmp_path):
    (tmp_path / "table.csv").write_text("a,y\n" + "".join(f"{n / 7},{n % 2}\n" for n in range(30)))
    program = PROGRAM.replace('"train", "run.toml"', '*"shard table.csv --label y --out d".split()')
    printed = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert "mpidl.nn" not in printed.split()
