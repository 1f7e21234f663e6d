"""Whole jobs whose tensors travel through PyTorch's process group: start-up, hangs, lost ranks."""

import subprocess
import sys

import pytest

from tests.gpu.mock_torch import find_obstacle
from tests.jobs.helpers import MODULE, finish, has_line, mpidl, start
from tests.support.jobs.fault_tolerance import SHRINK, train

pytest.importorskip("torch")
EMULATED = sys.executable, "-m", "tests.gpu.mock_torch", "rocm"
LOOP = """
import os, torch
import mpidl.torch as hvd
rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
{select}
model = hvd.DistributedDataParallel(torch.nn.Linear(4, 1).to("cuda"))
model(torch.ones(4, device="cuda")).backward()
print("rank", rank, "uses", model.module.weight.device, flush=True)
"""
STARVED_EXIT = """
import os, threading, torch
def starve(_):
    torch.autograd.Variable._execution_engine.queue_callback(lambda: None)
    os.sched_setscheduler(threading.get_native_id(), os.SCHED_IDLE, os.sched_param(0))
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
model = torch.nn.Linear(4, 1).to("cuda")
model.weight.register_hook(starve)
model(torch.ones(4, device="cuda")).backward()
"""


@pytest.fixture(autouse=True)
def _emulator():
    if obstacle := find_obstacle():
        pytest.skip(obstacle)


def run_loop(folder, select, gpus):
    (folder / "loop.py").write_text(LOOP.format(select=select))
    return finish(start(2, *EMULATED, str(folder / "loop.py"), EMULATED_DEVICES=str(gpus)))


@pytest.mark.slow
def test_the_emulator_waits_for_autograd_at_exit(tmp_path):
    (tmp_path / "exit.py").write_text(STARVED_EXIT)
    ended = subprocess.run([*EMULATED, tmp_path / "exit.py"], capture_output=True, check=False)
    assert ended.returncode == 0, ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("select", "devices"),
    [("", (0, 1)), ("torch.cuda.set_device(2 - 2 * rank)", (2, 0))],
    ids=["default", "selected"],
)
def test_each_rank_has_its_gpu_and_one_reports(tmp_path, select, devices):
    ended = run_loop(tmp_path, select, gpus=4)
    assert all(f"rank {rank} uses cuda:{gpu}" in ended.out for rank, gpu in enumerate(devices))
    assert ended.err.count("RCCL") == 1 and "warning" not in ended.err, ended.err


@pytest.mark.slow
def test_more_ranks_than_gpus_share_them_with_a_warning(tmp_path):
    ended = run_loop(tmp_path, "", gpus=1)
    assert ended.status == 0 and ended.err.count("to do:") == 1, ended.err
    assert has_line(ended.err, "warning", "2 ranks", "1 visible")
    assert has_line(ended.err, "warning", "host memory")


@pytest.mark.slow
def test_selecting_a_missing_gpu_ends_all_ranks(tmp_path):
    ended = run_loop(tmp_path, "hvd.init(); torch.cuda.set_device(rank)", gpus=1)
    assert ended.status != 0 and has_line(ended.err, "BackendError", "1 GPU"), ended.err


@pytest.mark.slow
@pytest.mark.parametrize("device", ["emulated", "gloo"])
def test_the_group_is_rebuilt_without_a_lost_rank(run_folder, device):
    program, backend, library = (*EMULATED, "-m", "mpidl"), "torch", "RCCL"
    if device == "gloo":
        program, backend, library = ("mpidl",), "torch-cpu", "Gloo"
    options = {"program": program, "MPIDL_BACKEND": backend, "GLOO_SOCKET_IFNAME": "lo"}
    lost = train(3, run_folder, MODULE, *SHRINK, faults="kill:1@backward=5", **options)
    assert lost.status == 0 and lost.result["ranks"] == 2, lost.err
    assert f"{library} over 3" in lost.err and "host memory" not in lost.err


@pytest.mark.slow
def test_the_watchdog_and_why_name_a_rank_that_hangs(run_folder):
    command = *EMULATED, "-m", "mpidl", "train", str(run_folder / "run.toml"), "--set", MODULE
    options = {"MPIDL_BACKEND": "torch", "MPIDL_WATCHDOG": "10"}
    ended = finish(start(2, *command, "--simulate", "hang:1@backward=5", **options))
    assert has_line(ended.err, "all_reduce", "waited") and has_line(ended.err, "rank 1", "arrived")
    assert has_line(mpidl(1, "why", str(run_folder / "run")).out, "rank 1", "no progress")
