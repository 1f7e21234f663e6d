"""`save_model` checks the module on every rank that calls it, without communication."""

import pytest

from mpidl.errors import ConfigError
from tests.support.raising import raises

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.adapter.verify.attributes import sandbox  # noqa: E402

pytestmark = pytest.mark.mpi


@pytest.mark.ci
def test_every_rank_learns_that_a_module_cannot_be_saved(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    hvd.init()
    torch.manual_seed(0)
    module = torch.nn.Sequential(hvd.SyncBatchNorm(2), torch.nn.Linear(2, 1))
    x, folder = torch.randn(4, 2), tmp_path / "saved"
    if hvd.rank() == 0:
        with sandbox(module):
            module.train()(x)  # would wait for the other ranks outside the sandbox
    handle = module[1].register_forward_hook(lambda layer, inputs, output: output + 1)
    with raises(ConfigError, match="hook"):
        hvd.save_model(folder, module, x, x[:, :1])
    assert not folder.exists()
    handle.remove()
    path = hvd.save_model(folder, module, x, x[:, :1])
    assert path.is_file() or hvd.rank() > 0
