"""`mpidl check` on one rank: its JSON, and the files that it writes."""

import errno
import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.storage.sealed import is_sealed
from tests.support.commands import configure, series
from tests.support.security.keys import keys as keys

pytestmark = pytest.mark.ci


@pytest.fixture
def config(tmp_path, capsys):
    np.savez(tmp_path / "raw.npz", **series(60))
    assert main(["shard", str(tmp_path / "raw.npz"), "--label=y", f"--out={tmp_path}/data"]) == 0
    return str(configure(tmp_path))


def statuses(capsys):
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    return {name: finding["status"] for name, finding in result["checks"].items()}


def test_existing_run_is_untouched_and_skipped_rows_are_named(tmp_path, config, capsys):
    assert main(["train", config]) == 0

    def files():
        return {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}

    before = files()
    assert main(["check", config, "--json"]) == 0
    assert files() == before
    assert statuses(capsys) == {
        "ranks": "not checked",
        "resume": "passed",
        "reload": "passed",
        "evaluation": "not checked",
    }


def test_scratch_checkpoints_of_an_encrypted_run_are_encrypted(config, keys, capsys, monkeypatch):
    encrypted, remove = [], shutil.rmtree

    def inspect_and_remove(path, **options):
        encrypted.extend(is_sealed(file) for file in path.rglob("*.h5*"))
        remove(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", inspect_and_remove)
        assert main(["check", config, "--json", "--set", 'security.seal_for=["alice"]']) == 0
    assert encrypted and all(encrypted)
    assert statuses(capsys)["resume"] == "passed"


def test_scratch_directory_is_removed_after_an_error(tmp_path, config):
    assert main(["check", config, "--set", "optim.lr=1e30"]) == 1
    assert not list(tmp_path.glob("mpidl-check-*"))


def test_another_host_may_delete_the_scratch_directory_at_the_same_time(
    tmp_path, config, monkeypatch
):
    fstat, deleted = os.fstat, []

    def lose_directory(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if not deleted and path.name == "run1" and path.parent.name.startswith("mpidl-check-"):
            deleted.append(path)
            shutil.rmtree(path)
            raise OSError(errno.ESTALE, "Stale file handle")
        return fstat(descriptor)

    def remove(path, rmtree=shutil.rmtree, **options):
        with monkeypatch.context() as patch:
            patch.setattr(os, "fstat", lose_directory)
            rmtree(path, **options)

    monkeypatch.setattr(shutil, "rmtree", remove)
    assert main(["check", config]) == 0
    assert deleted and not list(tmp_path.glob("mpidl-check-*"))


def test_missing_scratch_directory_names_the_option(tmp_path, config, capsys):
    assert main(["check", config, "--scratch", str(tmp_path / "missing")]) == 1
    assert "--scratch" in capsys.readouterr().err
