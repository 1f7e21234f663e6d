"""A job runs in the environment or image that the user meant, or reports why it cannot."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.cluster.environment import check_job_environment
from mpidl.cluster.profile import ClusterConfig, current_setup
from mpidl.cluster.schedulers import SCHEDULERS, JobRequest, find_scheduler
from mpidl.cluster.shell import write_container, write_setup
from mpidl.errors import ConfigError
from tests.support.cluster.mock_scheduler import folder  # noqa: F401
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.support.mock_commands import executable
from tests.support.raising import raises

PYTHON = shlex.quote(sys.executable)
PYTHON_FOLDER = shlex.quote(str(Path(sys.executable).parent))
CLEAN = f"env -i PATH={PYTHON_FOLDER}:/usr/bin:/bin"  # stands for a runtime


def run_shell(*lines):
    command = ["bash", "-c", "\n".join(lines)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def check(**settings):
    return check_job_environment(SCHEDULERS["slurm"](), ClusterConfig(**settings))


@pytest.mark.parametrize(
    ("setup", "failures"),
    [
        (["false", "echo $?"], 1),
        (["source missing.sh && echo b"], 1),
        (["false; echo b # comment"], 1),
        (["f() { return 3; }", "f", "f"], 2),
        (["if true; then", "false", "echo b", "fi"], 1),
        (["false || true", "[ -f missing ] && echo b", "", "# comment"], 0),
        (["source <(echo 'false; echo b')"], 0),
        (["cat <<END", "false", "END", "echo a \\", "b"], 0),
        (["set -eu", "test -f missing && echo a", "echo b"], 0),
    ],
)
def test_failing_setup_lines_are_reported_and_all_keep_their_meaning(setup, failures):
    done = run_shell(*write_setup(setup))
    assert done.stderr.count("mpidl: warning") == failures
    assert done.stdout == run_shell(*setup).stdout


@pytest.mark.parametrize(
    ("line", "is_expected", "status"), [("false", True, 0), ("false", False, 1), ("true", False, 0)]
)
def test_a_job_stops_if_a_failure_leaves_another_python(line, is_expected, status):
    expected = PYTHON if is_expected else "/project/bin/python"
    done = run_shell(*write_setup([line]), f"check_python mpidl {expected}")
    assert done.returncode == status and str(Path(sys.executable).parent) in done.stderr


@pytest.mark.parametrize(
    ("setup", "status"),
    [
        (["mkdir /", "SELECT"], 0),
        (["SELECT", "mkdir /"], 0),
        (["mkdir /; SELECT"], 0),
        (["SELECT", "source missing/activate"], 1),
        (["SELECT; . missing.sh; echo"], 1),
        (["mkdir / && SELECT"], 1),
    ],
)
def test_a_failure_is_harmless_if_another_command_selects_the_python(setup, status, tmp_path):
    executable(tmp_path / "python", "#!/bin/sh\n")
    lines = [line.replace("SELECT", f"PATH={tmp_path}:$PATH") for line in setup]
    done = run_shell(*write_setup(lines), "check_python python /project/bin/python")
    assert done.returncode == status


def test_another_python_and_a_failed_activation_are_named(tmp_path):
    for name in ("python", "mpidl"):
        executable(tmp_path / name, "#!/bin/sh\n")
    environment = check(setup=(f"PATH={tmp_path}:$PATH", "source missing/activate"))
    failure, other = environment.warnings
    assert "missing/activate" in failure and str(tmp_path) in other
    assert environment.expected_python == sys.executable


def test_the_folder_of_a_private_module_is_recorded(tmp_path, monkeypatch):
    (tmp_path / "mine.lua").touch()
    monkeypatch.setenv("MODULEPATH", f"/nowhere:{tmp_path}")
    monkeypatch.setenv("LOADEDMODULES", "mine")
    assert current_setup()[:2] == (f"module use --append {tmp_path}", "module load mine")


def test_settings_and_rank_variables_pass_a_clean_environment():
    done = run_shell(
        "export MPIDL_CHANNEL=all PMIX_RANK='$a; b' OTHER=1 NCCL_DEBUG=outer SLURM_JWT=secret",
        *write_container(f"{CLEAN} NCCL_DEBUG=inner"),
        """"${enter[@]}" python -c 'import os, json; print(json.dumps(dict(os.environ)))'""",
    )
    names = "MPIDL_CHANNEL", "PMIX_RANK", "NCCL_DEBUG", "OTHER", "SLURM_JWT"
    assert [*map(json.loads(done.stdout).get, names)] == ["all", "$a; b", "inner", None, None]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("runtime", "setting", "arrives", "named"),
    [
        (CLEAN, "PMIX_RANK=0", False, "FI_PROVIDER_PATH UCX_TLS"),
        (CLEAN, "PMIX_RANK=1", False, ""),
        (CLEAN, "MPIDL_CONTAINER_NETWORK=off", False, ""),
        (CLEAN, "MPIDL_CONTAINER_NETWORK=on", True, "FI_PROVIDER_PATH"),
        (f"env PATH={PYTHON_FOLDER}:/usr/bin:/bin", "PMIX_RANK=0", True, ""),
    ],
    ids=["default", "rank1", "off", "on", "inherited"],
)
def test_network_variables_arrive_on_request_or_are_named(runtime, setting, arrives, named):
    done = run_shell(
        f"export UCX_TLS=rc FI_PROVIDER_PATH=/opt/fabric {setting}",
        *write_container(runtime),
        """"${enter[@]}" python -c 'import os; print(os.environ.get("UCX_TLS") == "rc")'""",
    )
    assert done.stdout == f"{arrives}\n"
    assert {"UCX_TLS", "FI_PROVIDER_PATH"} & {*done.stderr.split()} == {*named.split()}


@pytest.mark.core("--*", "pytorch.sif-must begin", "runtime exec 'a-shell command")
@pytest.mark.ci
@pytest.mark.parametrize(
    ("container", "term"),
    [
        ("pytorch.sif", "must begin"),
        ("runtime exec 'a", "shell command"),
        ("runtime exec missing.sif", "missing.sif"),
        ("--container-image=./missing.sqsh", "missing.sqsh"),
        ("--environment ngc", "one word"),
        ("env PYTHONPATH=old", "mpidl 0.7.0"),
        ("env PATH=bare:/bin", "no mpidl"),
        ("./hide", "cannot see"),
    ],
)
def test_an_unusable_image_is_rejected(container, term, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setenv("MPIDL_SITE", "site")
    for name in ("old", "bare", "site"):
        Path(name).mkdir()
    Path("old/mpidl.py").write_text('__version__ = "0.7.0"')
    executable(tmp_path / "bare/python", f'#!/bin/sh\nexec {PYTHON} -S "$@"\n')
    executable(tmp_path / "hide", '#!/bin/sh\nmv site hidden; mkdir site; exec "$@"\n')
    with raises(ConfigError, setting="cluster.container", match=term):
        check(container=container)


@pytest.mark.ci
def test_another_version_in_the_image_is_named(monkeypatch):
    monkeypatch.setattr("mpidl.__version__", "9.9")
    (warning,) = check(container=CLEAN).warnings
    assert "9.9" in warning


@pytest.mark.slow
def test_checks_run_in_the_image_or_are_skipped(folder, capsys):
    (folder / "image").mkdir()
    (folder / "image/only_in_image.py").write_text("raise ValueError('imported inside')")
    (folder / "net.py").write_text("import only_in_image")
    command = ["submit", "run.toml", "--set=model.name=net.py:Net", "--partition=gpu", "--dry-run"]
    assert main([*command, "--container", f"{CLEAN} PYTHONPATH=image"]) == 1
    assert "imported inside" in capsys.readouterr().err
    assert main([*command, "--container", "--environment=ngc"]) == 0
    script, messages = capsys.readouterr()
    assert "only srun" in messages and "--gpus-per-node=2" in script
    for words in (["net.py"], ["-m", "only_in_image"], ["serve", "net.py:Net"]):
        assert main(["submit", *words, "--dry-run", "--container", "--environment=ngc"]) == 0
        assert "only_in_image" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("sbatch", "uri", "name"),
    [("", "", "slurm"), ("", "local://x", "flux"), ('flux batch "$@"', "", "flux")],
)
def test_flux_is_detected_beside_sbatch(sbatch, uri, name, tmp_path, monkeypatch):
    executable(tmp_path / "sbatch", f"#!/bin/sh\n{sbatch}\n")
    executable(tmp_path / "flux", "#!/bin/sh\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("FLUX_URI", uri)
    assert name == find_scheduler().NAME


@pytest.mark.slow
def test_open_mpi_5_needs_the_pmix_plugin_of_flux(folder, capsys):
    flux = f'[ "$1" != getattr ] || exec echo {folder}\necho "$@"'
    executable(folder / "flux", f"#!/bin/sh\n{flux}\n")
    executable(folder / "python", "#!/bin/sh\necho Open MPI v5.0.11\n")
    (folder / "cluster.toml").write_text('[cluster]\nscheduler = "flux"')
    command = ["submit", "run.toml", "--nodes=2", "--dry-run"]
    assert main(command) == 1 and "flux-pmix" in capsys.readouterr().err
    (folder / "pmix.so").touch()
    assert main(command) == 0
    started = run_shell("FLUX_URI=x", capsys.readouterr().out).stdout
    assert "-o pmi=pmix" in started and "-o exit-timeout=none" in started


def test_lsf_keeps_the_log_of_a_requeued_run(tmp_path):
    lsf = SCHEDULERS["lsf"]()
    for _ in range(2):
        run_shell(f"cd {tmp_path}; LSB_JOBID=7", lsf.prepare(JobRequest("run")), "echo started")
    assert lsf.find_log(tmp_path, "run", "7").read_text() == 2 * f"started{os.linesep}"
