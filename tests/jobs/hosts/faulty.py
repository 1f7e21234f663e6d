"""The ranks of test_supervised.py, which inject the faults of plan.json, each of them once.

The first argument is "state" or "own" for a script, or else a command of mpidl.
"""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

STEPS = 40
EVERY = 4  # steps between checkpoints
NOTICE = 20
RANK = int(os.environ.get("SLURM_PROCID", "0"))
PLAN = json.loads(Path("plan.json").read_text())
position = {"step": 0, "has_fired": False}


def reach(step):
    position["step"] = step
    time.sleep(0.2 * bool(PLAN))
    inject(is_saving=False)


def inject(is_saving):
    for index, (fault, step, rank) in enumerate(PLAN):
        marker = Path(f"fired-{index}")
        is_due = rank == RANK and step <= position["step"] and is_saving == ("save" in fault)
        if is_due and not position["has_fired"] and not marker.exists():
            position["has_fired"] = True
            marker.touch()
            FAULTS[fault]()


def warn(seconds):
    subprocess.run(["scancel", "--batch", "--signal=USR1", os.environ["SLURM_JOB_ID"]], check=True)
    time.sleep(seconds)


def preempt():
    command = ["sbatch", "-p", "high", "-N2", "-c2", "-o", os.devnull, "--wrap=true"]
    subprocess.run(
        command, env={key: os.environ[key] for key in ("PATH", "SLURM_CONF")}, check=True
    )
    time.sleep(5 if callable(signal.getsignal(signal.SIGTERM)) else 40)


def lose_node():
    Path(f"crash-{os.uname().nodename}").touch()
    time.sleep(600)


def fail():
    raise RuntimeError("CUDA error: uncorrectable ECC error encountered")


def truncate():
    files = [*Path().glob("out/**/step-*.h5"), *Path().glob("out/*.json")]
    newest = position.get("journal") or max(files)
    os.truncate(newest, newest.stat().st_size - 9)
    signal.raise_signal(signal.SIGKILL)


FAULTS = {
    "limit in an evaluation": lambda: warn(600),
    "limit in a save": lambda: warn(NOTICE / 2),
    "preemption": preempt,
    "kill": lambda: signal.raise_signal(signal.SIGKILL),
    "freeze": lambda: signal.raise_signal(signal.SIGSTOP),
    "lost node": lose_node,
    "exception": fail,
    "truncation": truncate,
}


def notice_save(event, arguments):
    if event == "os.rename" and Path(arguments[1]).name.startswith("step-"):
        inject(is_saving=True)


def train_with_state():
    import torch

    from mpidl.torch import State, resumable

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(RANK)
    layers = torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.Adam(model.parameters())
    data = torch.randn(STEPS, 4)
    loader = resumable(torch.utils.data.DataLoader(data, 2, shuffle=True, num_workers=1))
    state = State("out", model=model, optimizer=optimizer)
    for epoch in state.loop(range(2), every_steps=EVERY):
        for index, batch in state.enumerate(loader):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            reach(epoch * len(loader) + index)
    if RANK == 0:
        Path("result").write_text(repr([tensor.tolist() for tensor in model.parameters()]))
    torch.distributed.destroy_process_group()


def train_with_own_files(checkpoint=None):
    from mpi4py import MPI

    start, value = json.loads(Path(checkpoint).read_text()) if checkpoint else (0, 1)
    for step in range(start + 1, STEPS + 1):
        value = MPI.COMM_WORLD.allreduce(value * (RANK + 3) + step) % (2**61 - 1)
        if RANK == 0 and step % EVERY == 0:
            Path("out").mkdir(exist_ok=True)
            Path("out/partial").write_text(json.dumps([step, value]))
            Path("out/partial").rename(f"out/step-{step:02}.json")
        reach(step)
    if RANK == 0:
        Path("result").write_text(str(value))


def run_command():
    from mpidl.cli.main import main
    from mpidl.inference.results import store

    write = store.PredictionFile.write

    def write_slowly(file, chunks, *arguments):
        inject(is_saving=True)
        write(file, chunks, *arguments)
        position["journal"] = file._journal
        reach(STEPS * int(chunks[0]) // file.layout.chunks)

    store.SYNC_SECONDS = 0
    store.PredictionFile.write = write_slowly
    sys.exit(main(sys.argv[1:]))


if __name__ == "__main__":
    sys.addaudithook(notice_save)
    scripts = {"state": train_with_state, "own": train_with_own_files}
    if sys.argv[1] in scripts:
        scripts[sys.argv[1]](*sys.argv[2:])
    else:
        run_command()
