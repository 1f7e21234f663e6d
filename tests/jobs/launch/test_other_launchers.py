"""Scripts that expect another launcher get a remedy, and the remedy works."""

import subprocess

import pytest

from tests.jobs.helpers import LIMIT, environment, require

pytestmark = pytest.mark.slow

SETUP = """import os, torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
loader = torch.utils.data.DataLoader(torch.randn(96, 4), 4)
"""
ACCELERATE = f"""{SETUP}
from accelerate import Accelerator
model, optimizer, loader = Accelerator().prepare(model, optimizer, loader)
for x in loader:
    model(x).mean().backward()
    optimizer.step()
"""
LIGHTNING = f"""{SETUP}
import lightning, mpidl.torch
class Net(lightning.LightningModule):
    def training_step(self, x):
        return self.model(x).mean()
    def configure_optimizers(self):
        return optimizer
net = Net()
net.model = model
callback = mpidl.torch.lightning_callback("saved" + os.environ["MASTER_PORT"])
lightning.Trainer(max_epochs=1, logger=False, callbacks=[callback], %s).fit(net, loader)
"""
SPAWN = "import torch.multiprocessing as mp; mp.start_processes(print, start_method='fork')"


def launch(folder, script, ranks=2, status=0, **variables):
    (folder / "train.py").write_text(script)
    command = "mpidl", "launch", f"--nproc-per-node={ranks}", "train.py"
    options = {"cwd": folder, "env": environment() | variables, "timeout": LIMIT}
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == status, done.stderr
    return done.stderr


@pytest.mark.ci
def test_a_short_script_is_warned_at_its_exit(tmp_path):
    require("torch")
    script = f"{SETUP}model.bias.sum().backward(); optimizer.step()"
    assert launch(tmp_path, script).count("equal copies") == 1


def test_accelerate(tmp_path):
    require("accelerate")
    assert launch(tmp_path, ACCELERATE, ranks=3).count("ACCELERATE_USE_CPU=true") == 1
    assert "equal copies" not in launch(tmp_path, ACCELERATE, ACCELERATE_USE_CPU="true")


def test_lightning(tmp_path):
    require("lightning")
    remedy = 'strategy="ddp", devices=2, num_nodes=1'
    assert launch(tmp_path, LIGHTNING % "").count(remedy) == 1
    assert "equal copies" not in launch(tmp_path, LIGHTNING % remedy)


def test_spawn(tmp_path):
    require("torch")
    assert launch(tmp_path, SPAWN).count("--nproc-per-node 1") == 1
    output = launch(tmp_path, SPAWN, ranks=1)
    assert "cannot record" in output and "warning" not in output and "complete" not in output


def test_slurm_variables(tmp_path):
    output = launch(tmp_path, "import os; os.environ['SLURM_PROCID']", status=1)
    assert output.count("what to do: read RANK") == 1
