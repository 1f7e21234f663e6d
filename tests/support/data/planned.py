"""Runs data commands in a temporary working directory."""

import shlex

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py


def make_runner(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command, checks its status, and returns all its output."""
    monkeypatch.chdir(tmp_path)

    def run_command(command, *, fails=False):
        status = main(shlex.split(command))
        output = " ".join("".join(capsys.readouterr()).split())
        assert bool(status) == fails and "Traceback" not in output, output
        return output

    return run_command


def write_arrays(path, arrays):
    with h5py.File(path, "w") as file:
        file.update(arrays)


def read_dataset(folder):
    with Reader(folder) as reader:
        return reader.read([(0, len(reader))])
