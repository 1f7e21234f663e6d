"""The ranks that the compatibility tests share."""

import pytest

from tests.jobs.helpers import Job, environment
from tests.jobs.pool import Pools


@pytest.fixture(scope="package")
def run_on_ranks():
    """Return a function that runs a script or a command, and returns the successful job.

    Scripts install signal handlers and hooks, so other tests do not use these pools.
    """
    pools = Pools("tests.promise.rank")

    def run(ranks, *args, **variables):
        pool = pools.get(ranks, environment(HF_HUB_OFFLINE="1"))
        job = Job(*pool.run(args, variables=variables))
        assert job.status == 0, job.err
        return job

    yield run
    pools.close()
