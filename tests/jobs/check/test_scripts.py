"""`mpidl check train.py` on planted faults, correct scripts, and the user's files."""

import json
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from mpidl.cli.main import main

pytestmark = [
    pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed"),
    pytest.mark.usefixtures("warm_scripts"),
]
PROGRAMS = Path(__file__).parent / "programs"
RESUME = "--restart-args", "--resume {checkpoint}"
# The command, the check that must fail, and what its explanation must name
FAULTS = {
    "scheduler": ("planted.py scheduler", "kill", "decay.load_state_dict"),
    "generator": ("--strict planted.py generator", "kill", "get_rng_state"),
    "scaler": ("planted.py scaler", "kill", "scaler.load_state_dict"),
    "ema": ("planted.py ema", "kill", "ema=shadow"),
    "sum": ("planted.py sum", "kill", "(total,)"),
    "prefetch": ("tokens.py lose", "kill", "prefetched"),
    "set_epoch": ("planted.py set_epoch", "order", "set_epoch"),
    "sampler": ("planted.py sampler", "samples", "DistributedSampler"),
    "noise": ("planted.py noise", "noise", "planted.py:"),
    "outside": ("planted.py outside", "replicas", "temperature is"),
    "module": ("planted.py module", "replicas", ".module"),
    "repeat": ("planted.py repeat", "kill", "repeated"),
    "optimizer": ("planted.py optimizer", "kill", "exp_avg"),
    "gradient-sum": ("fixed_batch.py sum", "ranks", "average"),
}
# The arguments, and the checks that must pass besides "repeat" and "kill"
ALL_RANKS = {"replicas", "samples"}
CORRECT = {
    "planted": (["planted.py", "none"], {*ALL_RANKS, "noise", "order"}),
    "tokens": (["tokens.py"], {*ALL_RANKS, "noise"}),
    "epochs": ([*RESUME, "epochs.py", "--out", "{scratch}"], {*ALL_RANKS, "noise", "order"}),
    "fixed_batch": (["fixed_batch.py"], {*ALL_RANKS, "signal", "ranks"}),
    "gan": (["gan.py"], ALL_RANKS),
    "fsdp2": (["fsdp2.py"], {*ALL_RANKS, "ranks"}),
    "one_process": (["-m", "one_process"], set()),
    "zero_scaled": (["zero_scaled.py"], {*ALL_RANKS, "ranks"}),
    "with_accelerate": (["with_accelerate.py"], {*ALL_RANKS, "order"}),
    "with_lightning": (["with_lightning.py"], {*ALL_RANKS, "order"}),
}


@pytest.fixture
def check(tmp_path, monkeypatch, capfd):
    """Return a function that checks a command in a copy of the programs, which must not change."""
    project = shutil.copytree(PROGRAMS, tmp_path / "project")
    monkeypatch.chdir(project)

    def files():
        return {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}

    def run(*words):
        before = files()
        status = main(["check", "--json", *words])
        out, err = capfd.readouterr()
        assert files() == before
        return status, json.loads(out.splitlines()[-1])["checks"] if out else err

    return run


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_is_found_and_named(check, fault):
    command, name, term = FAULTS[fault]
    status, checks = check(*command.split())
    assert status == 1 and checks[name]["status"] == "failed", checks
    explanation = " ".join(checks[name][key] for key in ("detail", "cause", "remedy"))
    assert term in explanation, explanation


@pytest.mark.slow
@pytest.mark.parametrize("script", CORRECT)
def test_correct_script_has_no_finding(check, script):
    if script.startswith("with_") and not find_spec(script[5:]):
        pytest.skip(f"{script[5:]} is not installed")
    words, expected = CORRECT[script]
    status, checks = check(*words)
    passed = {name for name, result in checks.items() if result["status"] == "passed"}
    assert status == 0 and passed >= expected | {"repeat", "kill"}, checks
    assert {result["status"] for result in checks.values()} <= {"passed", "not checked"}, checks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "grade", "term"),
    [
        ("shuffled.py 4 0", "equivalent", "jitter"),
        ("shuffled.py 4 1", "equivalent", "harmless"),
        ("shuffled.py 6 0", "wrong", "omitted"),
        ("drawn.py reseed", "equivalent", "torch"),
        ("drawn.py", "wrong", "repeated"),
    ],
)
def test_fresh_random_numbers_are_graded_by_their_harm(check, command, grade, term):
    status, checks = check("--nproc-per-node", "1", *command.split())
    assert (status, checks["kill"]["grade"]) == (grade == "wrong", grade), checks["kill"]
    assert term in checks["kill"]["cause"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("repairs", "grade", "terms"),
    [
        ([], "wrong", ["get_rng_state", "save upcoming", "first iteration"]),
        (["generator", "batch"], "equivalent", ["first iteration"]),
        (["generator", "batch", "skip"], "exact", []),
    ],
)
def test_advice_repairs_a_loop_that_evaluates_and_saves_at_its_top(check, repairs, grade, terms):
    result = check("--nproc-per-node", "1", "evaluated.py", *repairs)[1]["kill"]
    assert result["grade"] == grade and "score" not in result["remedy"], result
    assert all(term in result["remedy"] for term in terms), result


@pytest.mark.slow
def test_finished_run_of_the_user_is_hidden_and_kept(check):
    subprocess.run([sys.executable, "one_process.py"], check=True)
    status, checks = check("--nproc-per-node", "1", "one_process.py")
    assert status == 0 and "8 steps" in checks["repeat"]["detail"]


@pytest.mark.slow
def test_unseeded_script_is_still_checked(check):
    script = Path("one_process.py")
    script.write_text(script.read_text().replace("torch.manual_seed(0)", ""))
    status, checks = check("--nproc-per-node", "1", "one_process.py")
    assert (status, checks["repeat"]["status"], checks["kill"]["status"]) == (
        0,
        "warning",
        "passed",
    )


@pytest.mark.slow
def test_torch_save_outside_is_stopped_before_it_writes(check, tmp_path):
    (real := tmp_path / "last.pt").write_text("the real run")
    Path("save.py").write_text("import sys\nfrom torch import save\nsave(1, sys.argv[1])")
    status, message = check("--nproc-per-node", "1", "save.py", str(real))
    assert status == 1 and "{scratch}" in message and "save.py:3" in message


@pytest.mark.slow
def test_failure_of_one_rank_is_reported_once_with_its_arguments(check):
    Path("fail.py").write_text(
        "import os, sys, time\nif os.environ['RANK'] == '1':\n"
        "    raise KeyError(sys.argv[1:])\ntime.sleep(60)"
    )
    words = ["a b", "$(x)", '"', "--json"]
    status, message = check("fail.py", *words)
    assert status == 1 and message.count("Traceback") == 1 and f"KeyError: {words}" in message
    assert str(Path.cwd() / "fail.py") in message and "status 1" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "term"),
    [
        ("", "status 0"),
        ("raise SystemExit(7)", "status 7"),
        ("__import__('time').sleep(60)", "2 s"),
    ],
)
def test_script_without_a_step_is_an_error(check, source, term):
    Path("idle.py").write_text(source)
    status, message = check("--timeout", "2" if "sleep" in source else "60", "idle.py")
    assert status == 1 and term in message and message.count("error:") == 1


def test_arguments_may_follow_two_dashes_and_an_exit_shows_its_reason(check, tmp_path):
    Path("parses.py").write_text("import argparse\nargparse.ArgumentParser().parse_args()")
    status, error = check("parses.py", "--", "--epochs", "2")
    assert status and "unrecognized arguments: --epochs 2" in error
