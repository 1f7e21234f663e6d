"""On one node, PyTorch's store, which has no authentication, listens on loopback only."""

import subprocess
import sys

import pytest

from tests.jobs.helpers import environment

SCRIPT = """
import os, socket, subprocess, sys
import torch, torch.distributed as dist

if sys.argv[1] == "own":
    os.environ["MASTER_ADDR"] = socket.gethostname()
port = f":{int(os.environ['MASTER_PORT']):04X}"
dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
account = {"user": "nobody"} if os.geteuid() == 0 else {}
table = subprocess.run("cat /proc/net/tcp*", shell=True, capture_output=True, text=True, **account)
rows = [line.split() for line in table.stdout.splitlines()]
assert [row[1] for row in rows if row[3] == "0A" and row[1].endswith(port)] == ["0100007F" + port]
dist.barrier()
print("sum", int(total))
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("address", ["default", "own"])
def test_the_store_listens_on_loopback(tmp_path, address):
    pytest.importorskip("torch")
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["mpidl", "launch", "--nproc-per-node", "2", "train.py", address]
    job = subprocess.run(
        command,
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert job.returncode == 0 and "sum 2" in job.stdout, job.stderr
