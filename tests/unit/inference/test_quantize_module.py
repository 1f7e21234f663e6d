"""`mpidl quantize` on a PyTorch module, against rounding its weights by hand."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")
MODULE = """
from torch import nn

class Net(nn.Module):
    def __init__(self, width: int = 32):
        super().__init__()
        self.first = nn.Linear(4, width)
        self.conv = nn.Conv1d(width, 12, 1)
        self.tied = nn.Linear(12, 12)
        self.table = nn.Embedding(12, 12)
        self.table.weight = self.tied.weight
        self.last = nn.Linear(12, 2) if width > 8 else nn.AdaptiveAvgPool1d(2)

    def forward(self, x):
        return self.last(self.tied(self.conv(self.first(x)[..., None])[..., 0]))
"""


@pytest.fixture
def train(tmp_path, monkeypatch, context, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MPIDL_CODE", str(tmp_path / "net.py"))
    Path("net.py").write_text(MODULE)
    x = np.random.default_rng(0).normal(size=(32, 4)).astype(np.float32)
    np.savez("samples.npz", x=x, y=(x[:, 0] > 0).astype(np.int64))
    Path("run.toml").write_text(
        'data = { train = "data", validation = "data" }\nmodel.name = "net.py:Net"\n'
        'train = { epochs = 1, global_batch = 16, output = "run" }'
    )

    def train(width):
        assert not main(["shard", "samples.npz", "--out", "data"])
        assert not main(["train", "run.toml", "--set", f"model.width={width}"])
        capsys.readouterr()

    return train


def read_weights(name):
    layer = mpidl.Predictor(name).model.layers[0]
    layer.refresh()
    return layer.module.state_dict()


def test_linear_weights_are_rounded_for_each_output_and_pruned(train, capsys):
    train(32)
    assert not main(["quantize", "run", "--out", "small.h5"])
    assert "time: none" in capsys.readouterr().out
    expected = read_weights("run")
    for name in "conv.weight", "last.weight":  # not tied ones, and none with few inputs
        step = expected[name].abs().amax(1, keepdim=True) / 127
        expected[name] = (expected[name] / step).round() * step
    torch.testing.assert_close(read_weights("small.h5"), expected, rtol=1e-6, atol=0)
    assert not main(["quantize", "run", "--out", "sparse.h5", "--mode", "none", "--prune", "0.25"])
    assert (read_weights("sparse.h5")["conv.weight"] == 0).sum() == 32 * 12 // 4


def test_an_unchanged_model_is_reported(train, capsys):
    train(8)
    assert not main(["quantize", "run", "--out", "small.h5", "--prune", "0.5"])
    assert "warning: nothing" in capsys.readouterr().err


def test_a_hugging_face_model_is_rejected_without_a_download(tmp_path, context, capsys):
    assert main(["quantize", "owner/model", "--out", str(tmp_path / "small.h5")]) == 1
    assert "quantized checkpoint" in capsys.readouterr().err
