"""Collective Paddle scripts on `mpidl.fleet`, with the real PaddlePaddle."""

import pytest

from tests.jobs.helpers import finish, require, start
from tests.paths import ROOT


@pytest.mark.slow("2")
@pytest.mark.exhaustive
@pytest.mark.timeout(400)
@pytest.mark.parametrize("ranks", [2, 3])
def test_ranks_equal_one_process_or_get_an_error(ranks):
    require("paddle")
    program = "tests.jobs.exchange.paddle_program"
    job = finish(start(ranks, "python", "-m", program, PYTHONPATH=str(ROOT)))
    assert job.status == 0, job.err
