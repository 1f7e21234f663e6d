import shlex

import pytest

from tests.support.commands import mpidl as mpidl


@pytest.fixture
def shell(mpidl, tmp_path, monkeypatch):
    """Return a function that runs a command in an empty folder, and returns its messages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))

    def run(line, fails=False):
        status, _, messages = mpidl(*shlex.split(line))
        assert bool(status) == fails, messages
        return " ".join(messages.split())

    return run
