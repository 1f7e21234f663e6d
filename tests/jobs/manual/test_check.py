"""docs/reference/check.md, and the check in docs/guide/model.md."""

from importlib.util import find_spec

import pytest

from tests.jobs.helpers import mpidl
from tests.jobs.manual.pages import checks, find_block
from tests.support.manual.pytorch import FILES, NAMES
from tests.support.manual.pytorch import PAGE as EXAMPLE

pytestmark = [
    pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed"),
    pytest.mark.usefixtures("warm_scripts"),
]
PAGE = "docs/reference/check.md"


@pytest.fixture
def example(terminal):
    for name, excerpt in zip(NAMES, FILES.values(), strict=True):
        terminal.save(name, find_block(EXAMPLE, excerpt))
    terminal.run("python data.py")
    terminal.prepare("shard houses.npz --label price --split 0.8,0.2 --out data/houses")


@pytest.mark.slow
@pytest.mark.usefixtures("example")
@checks(EXAMPLE, command="mpirun -n 2 mpidl check run.toml\n", table="4 step(s)")
def test_exact_job(terminal, command, table):
    terminal.assert_shown(table, terminal.run_pooled(command))
    assert not list(terminal.folder.glob("mpidl-check-*"))
    assert not (terminal.folder / "runs").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("example")
@checks(PAGE, command="--set train.micro_batches=2", failure="FAILED")
def test_job_that_depends_on_the_ranks(terminal, monkeypatch, command, failure):
    monkeypatch.chdir(terminal.folder)
    job = mpidl(2, *terminal.text(command).split()[4:])
    assert job.status == 1
    terminal.assert_shown(failure, job.out)


@checks("docs/reference/scripts.md", shown="resumed at step")
def test_line_of_a_restart_that_lost_its_optimizer(terminal, shown):
    from mpidl.launch.verify.history import RestartVerdict

    parts = {"weights": True, "optimizer": False, "learning rate": True}
    terminal.assert_shown(shown, RestartVerdict(step=1200, parts=parts).describe())
