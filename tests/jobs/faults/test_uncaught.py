"""Scripts whose ranks end with an exception that nobody catches."""

from __future__ import annotations

import pytest

from tests.support.jobs.programs import job

RAISE = """
from mpidl.comm.context import init
from mpidl.errors import ConfigError
context = init()
def fail():
    with context.fail_together("testing"):
        if rank == 1:
            raise ConfigError("nothing fits", where="data", remedy="give other data")
"""


def test_an_error_of_all_ranks_ends_them_in_order() -> None:
    """The launcher then says a third of what it says after MPI_Abort."""
    ended = job(3, f"{RAISE}\nprint('begun')\nfail()")
    assert ended.status == 1 and ended.out.count("begun") == 3, ended.err
    assert ended.err.count("nothing fits") == 1 and "MPI_ABORT" not in ended.err, ended.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "then", ["context.barrier()", "time.sleep(60)", "dist.all_reduce(x)"], ids=str
)
def test_a_rank_that_goes_on_after_it_is_ended_with_the_others(then: str) -> None:
    code = f"""{RAISE}
try:
    fail()
except ConfigError:
    if rank != 0:
        raise
{then}
time.sleep(60)
"""
    ended = job(2, code, MPIDL_WATCHDOG="0")
    assert ended.status != 0 and "nothing fits" in ended.err, ended.err
