"""A replaced file or folder keeps its permissions, and is private while it is written."""

import errno
import os
import stat
import struct
from pathlib import Path

import pytest

from mpidl.base.files import write_atomically, write_file
from mpidl.base.files.folders import create_partial_folder, replace_folder

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
# user::rw-, user:4242:r--, group::---, mask::r--, other::---
ENTRIES = (1, 6, -1), (2, 4, 4242), (4, 0, -1), (16, 4, -1), (32, 0, -1)
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ENTRIES)
FILE = Path("file")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    previous = os.umask(0o022)
    yield
    os.umask(previous)


def mode(path):
    return stat.S_IMODE(Path(path).stat().st_mode)


def failing(code):
    def fail(*arguments):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("old", [0o600, 0o664, 0o440])
def test_a_file_keeps_its_mode(old, durable):
    write_file(FILE, b"old")
    assert mode(FILE) == 0o644
    FILE.chmod(old)
    with write_atomically(FILE, durable=durable) as partial:
        partial.write_text("new")
        assert mode(partial) == 0o600
    assert (mode(FILE), FILE.read_text()) == (old, "new")
    write_file(FILE, b"token", mode=0o600)
    assert mode(FILE) == 0o600


def test_an_acl_is_kept_and_only_a_new_file_inherits_one(monkeypatch):
    write_file(FILE, b"old")
    try:
        os.setxattr(".", DEFAULT, ACL)
    except OSError:
        pytest.skip("the file system has no ACLs")
    write_file(FILE, b"new")
    assert ACCESS not in os.listxattr(FILE) and mode(FILE) == 0o644
    write_file("other", b"old")
    os.removexattr(".", DEFAULT)
    write_file("other", b"new")
    assert os.getxattr("other", ACCESS) == ACL
    monkeypatch.setattr(os, "setxattr", failing(errno.ENOTSUP))
    write_file("other", b"newer")
    assert mode("other") == 0o600


@pytest.mark.parametrize("name", ["system.nfs4_acl", "system.gpfs_nfs4_acl", "system.unknown"])
@pytest.mark.parametrize("setting", ["works", "keeps the mode", "is ignored", "fails"])
def test_an_acl_that_chmod_discards_is_kept_or_the_file_is_private(name, setting, monkeypatch):
    FILE.touch(0o644)
    acls = {FILE.stat().st_ino: {name: b"denies one user"}}
    chmod, exposed = os.chmod, []

    def acls_of(path):
        return acls.setdefault(Path(path).stat().st_ino, {})

    def set_acl(path, key, value):
        if setting == "fails":
            raise OSError(errno.ENOTSUP, "not supported")
        if setting != "is ignored":
            acls_of(path)[key] = value
        if setting == "works":
            chmod(path, 0o644)

    def discard(path, bits, **options):
        exposed.append(bits & 0o077)
        acls_of(path).clear()
        chmod(path, bits)

    monkeypatch.setattr(os, "listxattr", lambda path: list(acls_of(path)))
    monkeypatch.setattr(os, "getxattr", lambda path, key: acls_of(path)[key])
    monkeypatch.setattr(os, "setxattr", set_acl)
    monkeypatch.setattr(os, "chmod", discard)
    write_file(FILE, b"new")
    is_kept = setting in ("works", "keeps the mode")
    expected = (0o644, {name: b"denies one user"}) if is_kept else (0o600, {})
    assert (mode(FILE), acls_of(FILE)) == expected
    assert any(exposed) == (setting == "keeps the mode")


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.ENODATA, errno.EINVAL])
def test_a_file_system_without_acls_is_no_error(code, monkeypatch):
    FILE.touch(0o640)
    monkeypatch.setattr(os, "listxattr", failing(code))
    write_file(FILE, b"new")
    assert mode(FILE) == 0o640


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(("old", "without_group"), [(0o664, 0o604), (0o604, 0o600)])
def test_the_group_is_kept_or_loses_its_bits(old, without_group, monkeypatch):
    FILE.touch()
    FILE.chmod(old)
    os.chown(FILE, -1, 4242)
    write_file(FILE, b"new")
    assert (mode(FILE), FILE.stat().st_gid) == (old, 4242)
    monkeypatch.setattr(os, "chown", failing(errno.EPERM))
    write_file(FILE, b"newer")
    assert mode(FILE) == without_group


def test_a_folder_keeps_the_permissions_of_its_content():
    final = Path("data")
    (final / "train").mkdir(0o700, parents=True)
    (final / "shard-0.h5").touch(0o600)
    final.chmod(0o2750)
    partial = create_partial_folder(final)
    assert mode(partial) == 0o2700
    (partial / "train").mkdir()
    (partial / "shard-0.h5").touch()
    FILE.write_text("linked")
    os.link(FILE, partial / "shard-1.h5")
    replace_folder(partial, final)
    modes = {path.name: mode(path) for path in (final, FILE, *final.iterdir())}
    shards = {"shard-0.h5": 0o600, "shard-1.h5": 0o600}
    assert modes == {"data": 0o2750, "file": 0o644, "train": 0o700, **shards}
    assert (final / "shard-1.h5").read_text() == "linked"
