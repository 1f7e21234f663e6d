"""Only `mpidl.base.patches` patches PyTorch or uses its private names."""

import ast

import pytest

from tests.static import patch_rule

pytestmark = pytest.mark.static

pytest.importorskip("torch")

REJECTED = """
torch._C._own()
import torch._dynamo
from torch.nn import _reduction
from torch.utils._pytree import tree_map
import torch.nn.functional as F; F._own(1)
tensor._version
layer._parameters["weight"]
node._saved_weight
getattr(node, "_saved_weight", None)
hasattr(torch, "_own")
vars(layer).get("_orig_mod")
KEYS = ("_buffers",)
sys.modules.get("torch._dynamo")
class Net(torch.nn.Module): size = lambda self: len(self._modules)
torch.batch_norm = wrapper
first, torch.nn.Linear.forward = 1, wrapper
del torch.relu
from torch.nn import Parameter; alias: Any = Parameter; alias.data = wrapper
c10d = import_module("torch.distributed"); c10d.barrier = wrapper
import builtins; builtins.len = wrapper
setattr(torch.Tensor, name, wrapper)
vars(torch)["relu"] = wrapper
mock.patch.object(torch, "relu", wrapper)
patch("builtins.len", wrapper)
"""
ACCEPTED = """
other._own
self._parameters = parameters; self._parameters.bind()
row._replace(size=1)
torch.__version__
x = torch.zeros(2); x[0] = 1; x.grad = None
setattr(layer, "weight", torch.ones(1))
name = f"{block}_values"
class Norm(torch.nn.BatchNorm1d): _check_input_dim = None
"""


def test_no_other_package_patches_pytorch_or_uses_its_private_names():
    assert patch_rule.find_violations() == []


def test_the_rule_rejects_each_kind_of_violation_and_nothing_else():
    of_pytorch = patch_rule.names_of_pytorch()

    def is_rejected(line):
        tree, known = ast.parse(f"import torch\n{line}"), {"_own", "_parameters", "_replace"}
        return patch_rule.FileRule(tree, known, of_pytorch).violations() == [2]

    assert [line for line in REJECTED.strip().splitlines() if not is_rejected(line)] == []
    assert [line for line in ACCEPTED.strip().splitlines() if is_rejected(line)] == []
