"""A run without security settings or encrypted files does not load the code for them."""

import subprocess
import sys

import pytest

from mpidl.cli.main import main

PROGRAM = """
import sys
from mpidl.cli.main import main

assert main(["train", "run.toml"]) == 0
prefixes = ("mpidl.security", "mpidl.train.privacy", "cryptography", "jwt")
print("loaded:", [name for name in sys.modules if name.startswith(prefixes)])
"""
RUN = """
data = {train = "data/train", test = "data/test"}
model = {name = "mlp", hidden = [4]}
train = {global_batch = 8, epochs = 1, output = "run"}
"""


@pytest.mark.ci
def test_plain_training_imports_no_security_module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [f"{n % 7},{n % 5},{'ab'[n % 2]}" for n in range(32)]
    (tmp_path / "table.csv").write_text("\n".join(["x,y,label", *rows]))
    (tmp_path / "run.toml").write_text(RUN)
    options = ["--label", "label", "--split", "0.75,0.25", "--out", "data"]
    assert main(["shard", "table.csv", *options]) == 0
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=300, check=False
    )
    assert done.stdout.splitlines()[-1:] == ["loaded: []"], done.stderr
    assert list((tmp_path / "run").rglob("*.h5"))
