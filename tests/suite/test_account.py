"""Tests need no privileges, and neither read nor write the configuration of their account."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jobs.helpers import environment
from tests.paths import ROOT
from tests.support.account import MARKER
from tests.support.mock_commands import executable

PROGRAM = """
from tests.support.account import isolate_account
isolate_account()
from mpidl.collectives.dispatch import table_path
assert not table_path().exists()
table_path().parent.mkdir(parents=True)
table_path().write_text("of the test")
"""


def test_the_configuration_of_the_account_is_hidden_and_kept(tmp_path):
    table = tmp_path / ".config/mpidl/tune.json"
    table.parent.mkdir(parents=True)
    table.write_text("of the account")
    env = environment(HOME=str(tmp_path), TMPDIR=str(tmp_path))
    env["XDG_CONFIG_HOME"] = str(tmp_path / ".config")
    del env[MARKER]
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, env=env, check=True)
    assert table.read_text() == "of the account"
    cache = f"mpidl-tests-{os.getuid()}"  # of an account without a home directory
    assert {path.name for path in tmp_path.iterdir()} - {cache} == {".config"}


@pytest.mark.core
def test_jobs_share_the_temporary_home_of_the_tests():
    assert Path.home().name.startswith("mpidl-home")
    assert environment()["HOME"] == os.environ["HOME"]


def test_the_scheduler_and_gpus_of_the_site_are_out_of_reach(tmp_path):
    for name in ("sbatch", "qsub"):
        executable(tmp_path / name, f"#!/bin/sh\necho {name} $SLURM_CONF\n")
    env = environment(SLURM_JOB_ID="7", SLURM_CONF="site", CUDA_VISIBLE_DEVICES="0")
    env["PATH"] = f"{tmp_path}:{env['PATH']}"
    del env[MARKER]
    commands = "sbatch; qsub; export SLURM_CONF=local; sbatch; qsub; "
    commands += "echo $SLURM_JOB_ID $CUDA_VISIBLE_DEVICES"
    program = f"from tests.support.account import *; isolate_account(); os.system({commands!r})"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=env, text=True)
    assert output.split() == ["sbatch", "local"]


@pytest.mark.slow
@pytest.mark.needs("account")
@pytest.mark.timeout(2400)
def test_an_ordinary_account_trains_and_tests():
    subprocess.run([ROOT / "scripts/test_account.sh"], check=True)
