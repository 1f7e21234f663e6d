"""A run that resumes on another kernel level notes that its rounding differs."""

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.cli.main import main


@pytest.mark.ci
@pytest.mark.parametrize("level", ["x86-64-v3", "x86-64-v4"])
def test_another_kernel_level_is_noted_on_resume(level, tmp_path, monkeypatch, capfd, context):
    monkeypatch.chdir(tmp_path)
    np.savez("a.npz", x=np.arange(32.0).reshape(16, 2), y=np.arange(16) % 2)
    settings = 'data.train = "data"\nmodel.name = "mlp"\ntrain = {global_batch = 8, output = "run"}'
    (tmp_path / "run.toml").write_text(settings)
    assert main(["shard", "a.npz", "--out", "data"]) == 0
    monkeypatch.setattr(NumpyOps, "describe", lambda _: "CPU, C kernels, level x86-64-v3")
    assert main(["train", "run.toml", "--set", "train.max_steps=1"]) == 0
    monkeypatch.setattr(NumpyOps, "describe", lambda _: f"CPU, C kernels, level {level}")
    assert main(["train", "run.toml", "--resume"]) == 0
    assert ("MPIDL_CPU_LEVEL" in "".join(capfd.readouterr())) == (level != "x86-64-v3")
