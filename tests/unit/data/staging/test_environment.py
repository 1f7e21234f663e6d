"""The Python environment in one file, unpacked elsewhere."""

from __future__ import annotations

import os
import subprocess
import threading
import time
import venv
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from mpidl.base.files import partial_path
from mpidl.cluster import packed_environment as environment
from mpidl.cluster.packed_environment import PACK, stage_environment
from mpidl.comm import mpi
from mpidl.comm.context import hold_environment, init
from mpidl.data.staging.stage import close_stagings
from mpidl.data.staging.store import Lock
from mpidl.data.storage.locations import StageConfig
from mpidl.errors import MpidlError
from tests.support.raising import raises
from tests.support.thread_nodes import on_nodes


@pytest.fixture
def prefix(tmp_path: Path) -> Path:
    """A virtual environment."""
    made = tmp_path / "venv"
    venv.create(made, symlinks=True)
    return made


def test_scripts_run_from_the_copy(tmp_path: Path, prefix: Path, context: Any) -> None:
    script = prefix / "bin/where"
    script.write_text(f"#!{prefix}/bin/python3\nimport sys\nprint(sys.prefix)\n")
    script.chmod(0o755)
    config, packs = StageConfig(folder=str(tmp_path / "disk")), prefix / ".packs"
    found = stage_environment(prefix, packs, config, context)
    line = f"source {found}/bin/activate && where"
    done = subprocess.run(["bash", "-c", line], capture_output=True, text=True)
    assert done.stdout.strip() == str(found), done.stderr
    assert stage_environment(prefix, packs, config, context) == found
    (first,) = packs.glob(f"*/{PACK}")
    os.utime(prefix / "bin/where", ns=(1, 1))  # as if something was installed
    os.utime(first.parent, ns=(1, 1))  # no job has used it for long
    assert stage_environment(prefix, packs, config, context) != found
    assert not first.exists() and len(list(packs.glob(f"*/{PACK}"))) == 1

    using = Lock(found.parent.with_suffix(".use"))
    assert using.take()
    using.release()
    hold_environment(str(found))  # as every command does that runs from there
    assert not Lock(found.parent.with_suffix(".use")).take()
    hold_environment("/usr")  # which is no copy


def test_conda_environment(tmp_path, context):
    prefix = tmp_path / "conda"
    for folder in ("bin", "conda-meta", "pkgs", "envs"):
        (prefix / folder).mkdir(parents=True)
    (prefix / "bin/where").write_text(f"#!/bin/sh\necho {prefix} $CONDA_PREFIX\n")
    (prefix / "bin/where").chmod(0o755)
    (tmp_path / "activate").write_text("of the base environment")
    (prefix / "bin/activate").symlink_to(tmp_path / "activate")
    config, packs = StageConfig(folder=str(tmp_path / "disk")), prefix / ".packs"
    copy = stage_environment(prefix, packs, config, context)
    printed = subprocess.check_output(["bash", "-c", f"source {copy}/bin/activate && where"])
    assert printed.decode().split() == [str(copy)] * 2
    assert {path.name for path in copy.iterdir()} == {"bin", "conda-meta"}
    assert (tmp_path / "activate").read_text() == "of the base environment"
    (prefix / "conda-meta/library-1.0.json").touch()  # a package without Python modules
    assert stage_environment(prefix, packs, config, context) != copy


def test_programs_of_users_hold_their_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    monkeypatch.setattr("mpidl.comm.context.hold_environment", lambda: calls.append("held"))
    init(mpi.load().COMM_WORLD)  # another test may have opened the default context
    assert calls == ["held"]


@pytest.mark.parametrize("name", ["link", "link/../venv"])
def test_another_name_of_the_environment(
    tmp_path: Path, prefix: Path, name: str, context: Any
) -> None:
    (tmp_path / "link").symlink_to(prefix)
    config = StageConfig(folder=str(tmp_path / "disk"))
    found = stage_environment(tmp_path / name, tmp_path / "packs", config, context)
    line = f"source {found}/bin/activate && echo $VIRTUAL_ENV"
    done = subprocess.run(["bash", "-c", line], capture_output=True, text=True)
    assert done.stdout.strip() == str(found)


def test_only_virtual_environments(tmp_path: Path, context: Any) -> None:
    with raises(MpidlError, match="virtual environment", file=tmp_path, option="--environment"):
        stage_environment(tmp_path, tmp_path, StageConfig(folder=str(tmp_path)), context)


def together(count: int, work: Callable[[], Any]) -> list[Any]:
    """What several jobs get that begin at once."""
    barrier = threading.Barrier(count)

    def run(_: int) -> Any:
        barrier.wait()
        return work()

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, range(count)))


def test_jobs_that_begin_together_share_one_pack(
    prefix: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []

    def slow(*arguments: str) -> None:
        calls.append(arguments[0])
        tar(*arguments)
        time.sleep(0.2)

    tar = environment._tar
    monkeypatch.setattr(environment, "_tar", slow)
    monkeypatch.setattr(environment, "_POLL", 0.05)
    packs = tmp_path / "packs"
    found = together(4, lambda: environment.pack(prefix, packs))
    assert all(one == found[0] for one in found) and calls == ["--create"]
    folder = Path(found[0].place)
    assert environment._sha256(folder / PACK).encode() == found[0].small["sha256"]
    together(4, lambda: environment.unpack(folder, prefix))
    assert calls == ["--create", "--extract"]
    assert (folder / "environment/bin/python").exists()
    assert [path.name for path in packs.iterdir()] == [folder.name]


def test_a_job_that_died_while_it_packed_holds_up_nobody(
    prefix: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment, "_STALL_TIMEOUT", 0.1)
    monkeypatch.setattr(environment, "_POLL", 0.01)
    dead = tmp_path / f"packs/{environment.fingerprint(prefix)[:16]}.partial"
    dead.mkdir(parents=True)
    (dead / PACK).write_bytes(b"half")
    found = together(3, lambda: environment.pack(prefix, tmp_path / "packs"))
    assert len({one.key for one in found}) == 1 and (Path(found[0].place) / PACK).is_file()
    assert len(list((tmp_path / "packs").iterdir())) == 2


def test_compiled_modules_change_no_state(prefix: Path) -> None:
    (site,) = prefix.glob("lib/python*/site-packages")
    (site / "package").mkdir()
    before = environment.fingerprint(prefix)
    for folder in site, site / "package":
        (folder / "__pycache__").mkdir()
    assert environment.fingerprint(prefix) == before
    (site / "package-1.dist-info").mkdir()
    assert (installed := environment.fingerprint(prefix)) != before
    os.utime(site / "package", (1, 1))
    assert environment.fingerprint(prefix) == installed
    os.utime(site / "package-1.dist-info", (1, 1))  # as after installing it again
    assert environment.fingerprint(prefix) != installed


def test_only_scripts_are_rewritten_also_after_a_killed_unpacking(prefix, tmp_path):
    text = str(prefix).encode()
    kept = {"binary": text + b"\0", "large": text.ljust(environment._SCRIPT + 1)}
    for name, content in kept.items():
        (prefix / "bin" / name).write_bytes(content)
    (tmp_path / "outside").write_bytes(text)
    (prefix / "bin/link").symlink_to(tmp_path / "outside")
    (prefix / "bin/folder").mkdir()
    (prefix / "bin/longest").write_bytes(text.ljust(environment._SCRIPT))
    (prefix / "packs").mkdir()  # only the name of the archives' folder
    folder = Path(environment.pack(prefix, tmp_path / "packs").place)
    (partial_path(copy := folder / "environment") / "half").mkdir(parents=True)
    environment.unpack(folder, prefix)
    assert (copy / "packs").exists() and not (copy / "half").exists()
    assert (copy / "bin/longest").read_text().strip() == str(copy)
    for name, content in (kept | {"link": text}).items():
        assert (copy / "bin" / name).read_bytes() == content


def test_an_archive_stays_for_an_hour_after_its_last_use(prefix, tmp_path):
    used = Path(environment.pack(prefix, tmp_path / "packs").place)
    os.utime(used, (1, 1))
    environment.pack(prefix, tmp_path / "packs")
    (prefix / "bin/new").touch()
    environment.pack(prefix, tmp_path / "packs")
    assert used.exists()


@pytest.mark.parametrize(
    ("status", "message", "fails"),
    [
        (0, "a remark \\377", False),
        (1, "a: file changed as we read it", False),
        (1, "disk error", True),
        (2, "a: file changed as we read it", True),
    ],
)
def test_only_harmless_warnings_of_tar_are_ignored(prefix, monkeypatch, status, message, fails):
    (tar := prefix / "bin/tar").write_text(
        f'#!/bin/sh\n[ "$LC_ALL" = C ] && : >"$3"; printf "{message}" >&2; exit {status}'
    )
    tar.chmod(0o755)
    monkeypatch.setenv("PATH", str(tar.parent))
    with raises(MpidlError, match=message) if fails else nullcontext():
        environment.pack(prefix, prefix / "packs")
    assert any((prefix / "packs").iterdir()) != fails


def test_a_job_waits_as_long_as_the_archive_of_another_grows(tmp_path, monkeypatch):
    def sleep(seconds):
        clock.now += 100
        (tmp_path / PACK).write_bytes(bytes(min(clock.now, 1500)))

    clock = SimpleNamespace(now=1000, monotonic=lambda: clock.now, sleep=sleep)
    monkeypatch.setattr(environment, "time", clock)
    assert not environment._wait(tmp_path) and clock.now == 1700


@pytest.mark.parametrize("problem", ["same path", "damaged"])
def test_all_nodes_need_an_intact_archive_and_the_same_path(problem, tmp_path):
    def stage(context):
        config = StageConfig(folder=str(tmp_path / f"node-{context.node}"))
        with raises(MpidlError, match=problem):
            stage_environment(prefix, packs, config, context)

    prefix, packs = tmp_path / "conda", tmp_path / "new/packs"
    for folder in "bin", "conda-meta":  # it has no script `activate`
        (prefix / folder).mkdir(parents=True)
    if problem == "damaged":
        Path(environment.pack(prefix, packs).place, "sha256").write_text("0")
    on_nodes((0, 1), stage, threads=False)
    close_stagings()


def test_an_archive_that_cannot_be_published_is_removed(prefix, tmp_path, monkeypatch):
    monkeypatch.setattr(environment, "publish", Mock(side_effect=[OSError(28, "No space")]))
    with raises(MpidlError, match="cannot be packed: No space"):
        environment.pack(prefix, tmp_path / "packs")
    assert not any((tmp_path / "packs").iterdir())
