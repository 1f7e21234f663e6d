"""docs/reference/trainers.md: Lightning, transformers, Accelerate and Hydra under launch."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from mpidl.errors import STOPPED
from tests.jobs.manual.pages import checks

PEERS = ("accelerate", "hydra", "lightning", "pytorch_lightning", "transformers")
pytestmark = [
    pytest.mark.usefixtures("warm_scripts"),
    pytest.mark.peer,
    pytest.mark.skipif(not all(map(find_spec, PEERS)), reason="run make setup-peers"),
]
PAGE = "docs/reference/trainers.md"
PROGRAM = Path(__file__).with_name("trainers_program.py")
# Rank 1 receives a signal in the seventh step of an attempt.
INTERRUPTION = """
import itertools, os, signal
from torch.optim.optimizer import register_optimizer_step_post_hook

def interrupt(*_, steps=itertools.count(1)):
    if next(steps) == 7 and os.environ["RANK"] == "1":
        signal.raise_signal(signal.SIGUSR1)

register_optimizer_step_post_hook(interrupt)
"""
HYDRA_AND_ACCELERATE = """
import accelerate, hydra, torch

@hydra.main(version_base=None)
def main(config):
    accelerator = accelerate.Accelerator(cpu=True)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), config.lr)
    loader = torch.utils.data.DataLoader(torch.arange(4.0)[:, None])
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for x in loader:
        accelerator.backward(model(x).sum())
    optimizer.step()
    assert accelerator.num_processes == 2 and model.module.weight.item() == -1.5

main()
"""


def read_records(terminal):
    files = sorted(terminal.folder.glob("mpidl-runs/*/metrics.jsonl"))
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


@pytest.mark.slow
@checks(PAGE, script="class Regression", command="mpidl launch")
def test_lightning_stops_and_resumes(terminal, script, command):
    terminal.env["CUDA_VISIBLE_DEVICES"] = ""
    terminal.save("train.py", INTERRUPTION, script, "assert trainer.global_step == 12")
    terminal.run(command, STOPPED)
    assert (terminal.folder / "runs/regression/checkpoint-7/lightning.ckpt").is_file()
    terminal.run(command)  # it would stop again if it began at step 0


@pytest.mark.slow
def test_hydra_and_accelerate_work_under_launch(terminal):
    terminal.save("train.py", HYDRA_AND_ACCELERATE)
    terminal.run("mpidl launch --nproc-per-node 2 train.py +lr=0.5")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("ranks", "cases"),
    [
        pytest.param(2, "lightning transformers", id="both"),
        pytest.param(1, "", id="all-on-1"),
        pytest.param(2, "", id="all-on-2"),
    ],
)
def test_interrupted_runs_equal_uninterrupted_ones(terminal, ranks, cases):
    terminal.env |= {"ACCELERATE_USE_CPU": "1", "HF_HUB_OFFLINE": "1"}
    # The program catches each stop, but the launcher reports that there was one.
    command = f"mpidl launch --nproc-per-node {ranks} {PROGRAM} {cases}"
    output = terminal.run(command, STOPPED, seconds=890)
    assert output.count("all-equal") == ranks
    assert "order match" in output and "NOT restored" not in output
    losses = [record for record in read_records(terminal) if "loss" in record]
    assert {record.get("split") for record in losses} == {None, "validation"}


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_best_models_survive_a_restart_or_are_reported_as_lost(terminal, ranks):
    program = PROGRAM.with_name("best_models_program.py")
    output = terminal.run(f"mpidl launch --nproc-per-node {ranks} {program}", STOPPED)
    assert output.count("all-equal") == ranks, output
