"""Collective Paddle scripts on `mpidl.fleet`, with the real PaddlePaddle."""

import pytest

from tests.jobs.helpers import finish, require, start
from tests.paths import ROOT


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("ranks", [2, 3])
def test_ranks_equal_one_process_or_get_an_error(ranks):
    require("paddle")
    program = "tests.jobs.exchange.paddle_program"
    job = finish(start(ranks, "python", "-m", program, PYTHONPATH=str(ROOT)))
    assert job.status == 0, job.err


SCRIPTS = {
    "unchanged": "from paddle.distributed import fleet; fleet.init(is_collective=True)",
    "guarded": "import paddle; assert paddle.distributed.get_world_size() == 1",
    "ported": "import paddle; from mpidl import fleet; fleet.init(); assert fleet.worker_num() > 1",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SCRIPTS)
def test_launch_reports_independent_copies(name, tmp_path):
    require("paddle")
    (tmp_path / "train.py").write_text(SCRIPTS[name])
    words = "mpidl", "launch", "--run-dir", str(tmp_path / "run"), str(tmp_path / "train.py")
    job = finish(start(2, "python", "-m", *words))
    assert bool(job.status) == (name == "unchanged"), job.err
    assert ("independent copy" in job.err) == (name != "ported"), job.err
