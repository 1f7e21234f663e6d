"""docs/reference/torch-distributed.md: scripts and libraries on the "mpidl" backend."""

import os
import tomllib
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.jobs.helpers import has_line
from tests.jobs.manual.pages import checks

pytestmark = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
PAGE = "docs/reference/torch-distributed.md"
PROJECT = Path(__file__).parents[3] / "pyproject.toml"
# The script's top level also runs in the spawned worker. Rank 1 misses the last barrier.
WORKERS_AND_TIMEOUT = """
import datetime, os, sys, time
import torch
import torch.distributed as dist
assert "mpidl.torch" not in sys.modules, "importing PyTorch must stay fast"
dist.init_process_group("mpidl")
RANK = dist.get_rank()

def collate(rows):
    assert "mpi4py.MPI" not in sys.modules
    return RANK

if __name__ == "__main__":
    if RANK == 1:
        options = dict(collate_fn=collate, num_workers=1, multiprocessing_context="spawn")
        assert list(torch.utils.data.DataLoader([0], **options)) == [1]
    dist.barrier()
    group = dist.new_group(timeout=datetime.timedelta(seconds=0.5))
    print("workers-finished", flush=True)
    time.sleep(600 * RANK)
    dist.barrier(group)
"""
LIBRARIES = """
import json, os, sys
import torch
import torch.distributed as dist
if sys.argv[1] == "mpidl":
    import mpidl.torch
    mpidl.torch.init_process_group()
else:
    rank, size = os.environ["OMPI_COMM_WORLD_RANK"], os.environ["OMPI_COMM_WORLD_SIZE"]
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", ACCELERATE_USE_CPU="true")
    address = f"file://{os.getcwd()}/store"
    dist.init_process_group("gloo", address, rank=int(rank), world_size=int(size))
import lightning, torchmetrics, transformers
torch.set_num_threads(1)
results = {}

torch.manual_seed(dist.get_rank())
metrics = [getattr(torchmetrics, name)() for name in (
    "MeanSquaredError", "MeanAbsoluteError", "R2Score", "PearsonCorrCoef", "SpearmanCorrCoef"
)]
values = [torchmetrics.MeanMetric(), torchmetrics.SumMetric(), torchmetrics.CatMetric()]
for _ in range(10):
    x, y = torch.rand(2, 3 + dist.get_rank())
    for metric in metrics:
        metric.update(x, y)
    for metric in values:
        metric.update(x)
results["metrics"] = torch.cat([m.compute().reshape(-1) for m in metrics + values]).tolist()

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear = torch.nn.Linear(4, 1)
    def forward(self, x, labels):
        logits = self.linear(x.to(self.linear.weight.dtype))[:, 0]
        return {"loss": (logits.float() - labels).square().mean(), "logits": logits}
    def training_step(self, batch):
        return self(**batch)["loss"]
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

model = Net()
rows = [{"x": x, "labels": x.sum()} for x in torch.rand(21, 4)]
arguments = transformers.TrainingArguments(
    "trainer", max_steps=10, use_cpu=True, report_to=[], save_strategy="no", learning_rate=0.1,
    per_device_train_batch_size=2, per_device_eval_batch_size=2, disable_tqdm=True,
)
trainer = transformers.Trainer(
    model, arguments, train_dataset=rows, eval_dataset=rows,
    compute_metrics=lambda result: {"sum": float(result.predictions.sum())},
)
trainer.train()
results["trainer"] = model.linear.weight[0].tolist()
model.bfloat16()
scores = trainer.evaluate()
results["evaluate"] = [scores["eval_loss"], scores["eval_sum"]]

model = Net()
lightning.Trainer(
    accelerator="cpu", strategy="ddp", devices=dist.get_world_size(), max_steps=10,
    logger=False, enable_checkpointing=False, enable_progress_bar=False,
).fit(model, torch.utils.data.DataLoader(rows, 2))
results["lightning"] = model.linear.weight[0].tolist()
if dist.get_rank() == 0:
    with open(f"{sys.argv[1]}.json", "w") as file:
        json.dump(results, file)
"""


@pytest.fixture
def installed(terminal):
    """Give scripts the entry point of pyproject.toml, which an older installation may lack."""
    entry = tomllib.loads(PROJECT.read_text())["project"]["entry-points"]["torch.backends"]["mpidl"]
    folder = terminal.folder / "entry-0.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text("Name: entry\nVersion: 0\n")
    (folder / "entry_points.txt").write_text(f"[torch.backends]\nmpidl = {entry}\n")


@pytest.mark.slow
@checks(PAGE, script='dist.init_process_group("mpidl")')
def test_selecting_the_backend_by_name(terminal, installed, script):
    assert "rank 1 of 2" in terminal.python(script, ranks=2)


@pytest.mark.slow
def test_spawned_workers_and_the_timeout_of_a_group(terminal, installed):
    terminal.save("script.py", WORKERS_AND_TIMEOUT)
    output = terminal.run("mpirun -n 2 python script.py || exit 7", status=7)
    assert "workers-finished" in output and has_line(output, "barrier", "0.5 s"), output


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.timeout(900)
def test_libraries_equal_gloo(terminal):
    ranks = int(os.environ.get("MPIDL_TEST_RANKS", 2))
    for package in ("accelerate", "lightning", "torchmetrics", "transformers"):
        if not find_spec(package):
            pytest.skip(f"{package} is not installed")
    terminal.save("script.py", LIBRARIES)
    for backend in ("mpidl", "gloo"):
        terminal.run(f"mpirun -n {ranks} python script.py {backend}")
    actual, expected = (terminal.read_json(f"{backend}.json") for backend in ("mpidl", "gloo"))
    for name, values in expected.items():
        assert actual[name] == pytest.approx(values, rel=0, abs=0 if ranks == 2 else 1e-5), name
