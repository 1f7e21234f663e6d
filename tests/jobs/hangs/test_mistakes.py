"""A generated program with a mistake names its line, and the correct program gets no report."""

import re

import pytest

from tests.jobs.hangs.programs import draw_program
from tests.jobs.helpers import finish, start
from tests.support.jobs.network import two_hosts  # noqa: F401

pytestmark = pytest.mark.needs("cluster")


@pytest.fixture
def run(request, tmp_path):
    def run_program(source, nodes):
        program = tmp_path / "program.py"
        program.write_text(source)
        if nodes == 1:
            return finish(start(3, "python", str(program), limit=120, MPIDL_WATCHDOG=""))
        hosts = request.getfixturevalue("two_hosts")
        return hosts.run(3, "timeout", "120", "python", str(program), MPIDL_WATCHDOG="")

    return run_program


def assert_explained(ended):
    print(ended.status, ended.err)
    assert "planted" in ended.out, "the report came before the mistake"
    assert ended.status == 0 or re.search(r'program\.py(:|", line )\d+', ended.err)
    assert "longer limit" not in ended.err


@pytest.mark.slow
@pytest.mark.slow(*(f"{seed}-{nodes}" for seed in range(12, 100) for nodes in (1, 2)))
@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("seed", range(100))
class TestGeneratedPrograms:
    def test_a_mistake_is_explained(self, seed, nodes, run):
        assert_explained(run(draw_program(seed, has_mistake=True), nodes))

    def test_a_correct_program_gets_no_report(self, seed, nodes, run):
        ended = run(draw_program(seed, has_mistake=False), nodes)
        assert ended.status == 0 and "mpidl: warning" not in ended.err, ended.err


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "nodes"), [(1, 1), (2, 2), (5, 2)])
def test_a_rank_may_be_30_seconds_late(seed, nodes, run):
    ended = run(draw_program(seed, has_mistake=False, late_seconds=30), nodes)
    assert ended.status == 0 and "mpidl: warning" not in ended.err, ended.err
