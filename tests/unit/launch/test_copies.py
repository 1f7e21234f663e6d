"""The warning of equal copies, and the advice for scripts that expect another launcher."""

import ast
import errno
import os
from types import SimpleNamespace

import pytest

from mpidl.cluster.program import _calls_spawn
from mpidl.launch import copies, remedies

torch = pytest.importorskip("torch")


@pytest.fixture
def warnings(monkeypatch):
    messages = []
    monkeypatch.setattr(copies.logger, "warning", messages.append)
    monkeypatch.setattr(copies, "is_connected", lambda: False)
    return messages


def train(job, rank, rates):
    """Call two optimizers in turns, once for each learning rate."""
    watch = copies.EqualCopiesWatch(job, rank, 3)
    weights = [torch.nn.Parameter(torch.ones(3)) for _ in range(2)]
    for call, rate in enumerate(rates):
        weights[call % 2].grad = torch.ones(3)
        optimizer = torch.optim.SGD([weights[call % 2]], rate)
        watch.before_step(optimizer)
        optimizer.step()
        watch.after_step(optimizer)
    return watch


@pytest.mark.parametrize(
    ("first", "second", "in_training", "in_all"),
    [
        ([0.1] * 12, [0.1] * 12, 1, 1),
        ([0.1], [0.1], 0, 1),
        ([0] * 20 + [0.1] * 20, [0] * 20 + [0.1] * 20, 1, 1),
        ([0] * 20, [0] * 20, 0, 0),
        ([0.1] * 12, [0.1, 0.2] * 6, 0, 0),
        ([0.1] * 12, [], 0, 0),
    ],
    ids=["equal", "short", "warmup", "unchanged", "sweep", "idle"],
)
def test_only_changed_and_equal_weights_warn(
    tmp_path, warnings, first, second, in_training, in_all
):
    watches = [train(tmp_path, rank, rates) for rank, rates in enumerate([first, second, first])]
    assert len(warnings) == in_training
    for watch in watches:
        watch.compare()
    assert len(warnings) == in_all


def test_trial_steps_before_the_ranks_connect_do_not_warn(tmp_path, warnings, monkeypatch):
    watches = [train(tmp_path, rank, [0.1]) for rank in range(2)]
    monkeypatch.setattr(copies, "is_connected", lambda: True)
    for watch in watches:
        watch.compare()
    assert not warnings and not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("os.environ['SLURM_LOCALID']", "read LOCAL_RANK instead of SLURM_LOCALID"),
        ("rank = os.getenv('SLURM_PROCID')\nint(rank)", "read RANK instead of SLURM_PROCID"),
        ("os.getenv('SLURM_PROCID', 0); 1 / 0", ""),
        ("os.getenv('SLURM_PROCID', os.getenv('RANK')); int(None)", ""),
    ],
)
def test_advice_for_slurm_variables(code, advice, monkeypatch):
    for name in remedies.SLURM_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    with pytest.raises((KeyError, TypeError, ZeroDivisionError)) as caught:
        exec(code, {"os": os})
    assert remedies.advise_on_failure(caught.value).partition(";")[0] == advice


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("import torch.multiprocessing as mp; mp.spawn(f)", True),
        ("import torch; torch.multiprocessing.start_processes(f)", True),
        ("from torch.multiprocessing import spawn as start; start(f)", True),
        ("import torch.multiprocessing as mp; mp.set_start_method('spawn'); rng.spawn(2)", False),
    ],
)
def test_submit_finds_calls_of_spawn(code, expected):
    assert _calls_spawn(ast.parse(code)) == expected


def test_two_ranks_are_compared_after_ten_calls_or_at_the_next_power_of_two(tmp_path, warnings):
    for rank, ranks, is_active in (0, 1, False), (1, 2, True), (2, 3, False):
        assert copies.EqualCopiesWatch(tmp_path, rank, ranks).is_active == is_active
    for idle, last in (0, 10), (9, 10), (10, 16):
        rates = [0] * idle + [0.1] * (last - idle)
        assert train(tmp_path, 0, rates[:-1]).is_active and not train(tmp_path, 0, rates).is_active
    for _ in range(2):  # as after a restart
        train(tmp_path, 1, [0.1] * 10)
    assert len(warnings) == 1


@pytest.mark.parametrize(
    ("gpu", "captures", "is_connected", "is_active"),
    [("cuda", 1, 0, False), ("cuda", 0, 0, True), ("xpu", 1, 0, True), ("cuda", 0, 1, False)],
)
def test_a_connection_or_a_graph_capture_ends_the_watch(
    gpu, captures, is_connected, is_active, tmp_path, monkeypatch
):
    monkeypatch.setattr(copies, "is_connected", lambda: is_connected)
    monkeypatch.setattr(copies, "current_gpu", lambda: SimpleNamespace(type=gpu))
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: captures)
    assert train(tmp_path, 0, [0.1]).is_active == is_active


def test_a_script_that_opens_the_terminal_gets_a_remedy():
    error = OSError(errno.ENXIO, "No such device or address", "/dev/tty")
    assert "sys.stdin" in remedies.advise_on_failure(error)
