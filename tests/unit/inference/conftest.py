import json
import shutil
from pathlib import Path

import pytest

from mpidl.cli.main import main
from tests.support.inference.config import CONFIG

JOBS = Path(__file__).parent / "custom" / "jobs.py"


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command in a project, and returns its JSON or its errors."""
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "consent"))
    shutil.copy(JOBS, "job.py")
    Path("data.py").write_text(f"{JOBS.read_text()}\n# {tmp_path}\n")
    Path("run.toml").write_text(CONFIG)

    def run(line, *, fails=False):
        status = main([*line.split(), "--json"])
        out, err = capsys.readouterr()
        assert bool(status) == fails, err
        assert "Traceback" not in err or "data.py" in err or "net.py" in err, err
        return err if fails else json.loads(out.splitlines()[-1])

    return run
