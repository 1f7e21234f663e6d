"""Asynchronous strategies between two hosts, when a rank freezes or the job is stopped."""

import pytest

from mpidl import checkpoint as ckpt
from tests.jobs.faults.scripts import SHORT_WATCHDOG
from tests.jobs.helpers import has_line
from tests.support.jobs.network import two_hosts  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.needs("cluster")]

# The last rank, which is the server if there is one, signals itself as the second epoch starts.
SCRIPT = f"""{SHORT_WATCHDOG}
import os, signal, sys, time
import mpidl
from mpidl.cli.main import main
from mpidl.train.step.asynchronous import AsynchronousEpoch
take_steps = AsynchronousEpoch._take_steps
def interrupted(self, *args):
    if self.position.step >= 21:
        if sys.argv[1] == "SIGSTOP":
            shorten_watchdog(3)
            time.sleep(1)  # the barrier's last messages leave this host
        if mpidl.init().rank == 2:
            os.kill(os.getpid(), getattr(signal, sys.argv[1]))
    return take_steps(self, *args)
AsynchronousEpoch._take_steps = interrupted
sys.exit(main(sys.argv[2:]))
"""
NAMES = ["parameter_server", "one_sided_server", "async_gossip", "hogwild"]


def interrupt(hosts, folder, name, signal):
    settings = [f"sync.strategy={name}", "checkpoint.mode=sync"]
    settings += ["sync.overlap=true"] * ("server" in name)
    flags = [word for text in settings for word in ("--set", text)]
    job = hosts.run(3, "python", "-c", SCRIPT, signal, "train", str(folder / "run.toml"), *flags)
    saved = ckpt.list_checkpoints(folder / "run" / "checkpoints")
    assert saved and ckpt.read_checkpoint(saved[0]).meta.step >= 21, job.err
    return job


@pytest.mark.parametrize("name", NAMES)
def test_a_frozen_rank_is_reported_once(two_hosts, run_folder, name):
    job = interrupt(two_hosts, run_folder, name, "SIGSTOP")
    assert job.status != 0 and has_line(job.err, "rank 2 ", "not answer"), job.err
    assert job.err.count("has waited") == 1 and "not arrived" not in job.err, job.err


@pytest.mark.parametrize("name", NAMES)
def test_a_stop_signal_saves_a_checkpoint(two_hosts, run_folder, name):
    job = interrupt(two_hosts, run_folder, name, "SIGUSR1")
    assert job.status == 75, job.err
