"""A run that compiles nothing does not import PyTorch's compiler, which takes seconds."""

import subprocess
import sys

import pytest

pytest.importorskip("torch")

PROGRAM = """
import sys, torch, mpidl
from mpidl.adapter.batch_norm import NormReduction, synchronize_batch_norm
from mpidl.adapter.module import TorchModule
from mpidl.base.patches.private import TorchDispatchMode

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))

    def forward(self, x):
        return self.layers(x)

x = torch.randn(16, 4)
mpidl.fit(x, torch.arange(16) % 3, model=Net(), epochs=1, batch_size=8, validation=None)
assert TorchModule(Net).flops((4,)) == 24
module, reduction, sums = Net(), NormReduction(), []
reduction.reduce = sums.append
synchronize_batch_norm(module, reduction)
expected = module(x)
assert "torch._dynamo" not in sys.modules or not hasattr(TorchDispatchMode, "_should_skip_dynamo")
torch.testing.assert_close(torch.compile(module, backend="eager")(x), expected)
assert len(sums) == 2, "a compiler that is imported later must synchronize too"
torch.compile(module.eval(), backend="eager", fullgraph=True)(x)
"""


@pytest.mark.slow
def test_only_compiling_imports_the_compiler(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "program.py"], cwd=tmp_path, check=True, timeout=300)
