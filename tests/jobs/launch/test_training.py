"""PyTorch scripts give torchrun's results, are observed, and fail with one message."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.comm.fault import flight
from mpidl.comm.fault.diagnosis import diagnose
from mpidl.report.metrics import read_history
from tests.jobs.helpers import LIMIT, Job, environment, has_line, require
from tests.support.stragglers import report_with_slow_rank

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_scripts")]

SCRIPT = str(Path(__file__).with_name("plain_script.py"))
LAUNCH = ("mpidl", "launch", "--run-dir", "run")
TWO = ("--nproc-per-node", "2")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require("torch")
    monkeypatch.chdir(tmp_path)


def run(*command: str) -> Job:
    variables = {key: value for key, value in environment().items() if key != "OMP_NUM_THREADS"}
    done = subprocess.run(
        command, env=variables, capture_output=True, text=True, timeout=LIMIT, check=False
    )
    return Job(done.returncode, done.stdout, done.stderr)


def results(job: Job) -> list[str]:
    lines = sorted(line for line in job.out.splitlines() if line.startswith("result"))
    assert job.status == 0 and len(lines) == 2, job.err
    return lines


def verdict(job: int = -1) -> tuple[str, tuple[int, ...]]:
    diagnosis = diagnose(flight.read_all(flight.jobs(Path("run"))[job]))
    return diagnosis.what, diagnosis.ranks


def test_a_killed_script_restarts_to_the_bits_of_torchrun(
    capsys: pytest.CaptureFixture[str],
) -> None:
    expected = results(run("torchrun", "--standalone", *TWO, SCRIPT, "--epochs=7"))
    Path("last.pt").unlink()
    restart = "--max-restarts=1", "--checkpoints=*.pt", "--restart-args", "--resume {checkpoint}"
    job = run(*LAUNCH, *TWO, *restart, SCRIPT, "--epochs=7", "--fault=kill", "--slow=0.06")
    assert results(job) == expected
    assert job.err.count("mpidl: error") == 1 and "Traceback" not in job.err
    assert verdict(0) == ("killed", (1,)) and verdict() == ("finished", ())
    history = read_history(Path("run/metrics.jsonl"))
    (repeat,) = history.repeats
    assert repeat.step == 10 and history.records[-1]["step"] == 70
    assert history.records[-1]["lr"] == 0.01 and history.records[-1]["memory_gib"] > 0
    assert main(["top", "run", "--once"]) == 0
    screen = capsys.readouterr().out
    assert all(term in screen for term in ("finished", "restart 1", "ms/step", "lr 0.01"))
    assert main(["report", "run", "--json"]) == 0
    assert has_line(report_with_slow_rank(Path("run"), 1), "Rank 1", "straggler")
    assert "Interruptions" in Path("run/report.html").read_text()


@pytest.mark.parametrize(
    ("fault", "status", "what", "terms"),
    [
        ("raise", 1, "error", ("rank 1", "planted fault")),
        ("hang", 76, "hung", ("rank 1", "behind")),
        ("leave", 76, "error", ("rank 0", "exit status")),
    ],
    ids=["raise", "hang", "leave"],
)
def test_a_fault_of_one_rank_gives_one_message(
    fault: str, status: int, what: str, terms: tuple[str, ...]
) -> None:
    # The timeout also covers the start-up, which is slow on a busy machine.
    timeout = ["--hang-timeout=20"] if fault == "hang" else []
    job = run("mpirun", "-n", "2", *LAUNCH, *timeout, SCRIPT, f"--fault={fault}")
    assert job.status == status and has_line(job.err, "mpidl: error", *terms), job.err
    assert job.err.count("mpidl: error") == 1 and "mpidl/launch/" not in job.err
    assert fault == "leave" or ("in fail" in job.err and "by peer" not in job.err)
    assert verdict() == (what, (1,))


LIBRARIES = {
    "horovod": """
import h5py, torch, mpidl, mpidl.torch as hvd
from mpi4py import MPI
hvd.init()
torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
for _ in range(4):
    optimizer.zero_grad()
    loss = model(torch.ones(2, 3) * hvd.rank()).square().mean()
    loss.backward()
    optimizer.step()
    mpidl.log_metrics(loss=loss)
assert MPI.COMM_WORLD.allreduce(1) == 2
""",
    "compiled": """
import torch
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
graphs = []
step = torch.compile(lambda: optimizer.step(), backend=lambda g, _: graphs.append(g) or g)
for _ in range(4):
    model(torch.ones(2, 3)).sum().backward()
    step()
assert len(graphs) == 1, graphs
""",
    "pytorch_lightning": """
import torch, pytorch_lightning as L
class Net(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 1)
    def training_step(self, x):
        return self.layer(x).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
L.seed_everything(0)
model, options = Net(), dict(logger=False, enable_progress_bar=False, enable_checkpointing=False)
trainer = L.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, **options)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(8, 3)))
""",
    "transformers": """
import torch, transformers
class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}
torch.manual_seed(0)
model, data = Net(3, 1), [{"x": x} for x in torch.randn(8, 3)]
options = dict(num_train_epochs=1, per_device_train_batch_size=1, use_cpu=True, report_to=[])
arguments = transformers.TrainingArguments("out", save_strategy="no", disable_tqdm=True, **options)
transformers.Trainer(model, arguments, train_dataset=data).train()
""",
}
RESULT = """
import os
os.write(1, f"result {os.environ['RANK']} {[p.tolist() for p in model.parameters()]}\\n".encode())
"""


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_steps_of_libraries_are_counted(library: str) -> None:
    is_trainer = library in ("pytorch_lightning", "transformers")
    require(library if is_trainer else "torch")
    Path("train.py").write_text(LIBRARIES[library] + RESULT)
    weights = results(run("mpirun", "-n", "2", *LAUNCH, "train.py"))
    records = read_history(Path("run/metrics.jsonl")).records
    assert records[-1]["step"] == 4 and verdict() == ("finished", ())
    logged = [record["step"] for record in records if "loss" in record]
    assert logged == ([1, 2, 3, 4] if library == "horovod" else [])
    assert not is_trainer or weights == results(run("torchrun", *TWO, "train.py"))


def test_spawned_workers_import_the_script_again() -> None:
    arguments = SCRIPT, "--epochs=1", "--workers=1"
    assert results(run(*LAUNCH, *TWO, *arguments)) == results(run("torchrun", *TWO, *arguments))
