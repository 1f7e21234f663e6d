import pytest

from mpidl.cli.main import main


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command in a new folder, and returns its output."""
    monkeypatch.chdir(tmp_path)

    def run(line, *, fails=False):
        status = main(line.split())
        text = "".join(capsys.readouterr())
        assert bool(status) == fails, text
        return " ".join(text.split())

    return run
