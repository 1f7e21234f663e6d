"""Gives a file or folder the permissions of the one that it replaces."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from mpidl.errors import outage_code

PRIVATE = 0o600
_ACLS = "system."  # each file system has its own names, such as system.gpfs_nfs4_acl
_POSIX_ACLS = "system.posix_acl_"
_UNREADABLE = errno.ENOTSUP, errno.ENOSYS, errno.EACCES, errno.EPERM, errno.ENODATA, errno.EINVAL
_OTHER_ATTRIBUTES = "user.", "security.selinux"
_STRIPES = "lustre.lov"  # of a folder: the layout of its new files


class Permissions(NamedTuple):
    """Who may access a file. `mode` includes the file's type, and `acls` are by attribute name."""

    mode: int
    group: int
    acls: dict[str, bytes]


def read_permissions(path: Path) -> Permissions:
    """Return the permissions of a file or folder, following symbolic links."""
    status = path.stat()
    names = [name for name in _list_attributes(path) if name.startswith(_ACLS)]
    acls = {name: _read_attribute(path, name) for name in names}
    return Permissions(status.st_mode, status.st_gid, acls)


def _list_attributes(path: Path) -> list[str]:
    try:
        return os.listxattr(path) if hasattr(os, "listxattr") else []
    except OSError as error:
        if error.errno not in _UNREADABLE:
            raise
        return []


def _read_attribute(path: Path, name: str) -> bytes:
    """Return an attribute, or b"" if it is listed but cannot be read, as NFS's audit ACL may be."""
    try:
        return os.getxattr(path, name)
    except OSError as error:
        if error.errno not in _UNREADABLE:
            raise
        return b""


def create_private(path: Path) -> None:
    """Create an empty file with mode 600, in place of any file that a killed job has left."""
    path.unlink(missing_ok=True)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, PRIVATE))


def copy_permissions(old: Path, new: Path) -> None:
    """Give `new` the mode, group, ACLs and user attributes of `old`, if that is of the same type.

    What cannot be kept gives nobody more access: without the group, the group's bits are dropped,
    and without an ACL, only the owner has access.
    """
    try:
        wanted = read_permissions(old)
    except FileNotFoundError:
        return
    present = read_permissions(new)
    if stat.S_IFMT(wanted.mode) != stat.S_IFMT(present.mode):
        return
    for name in _list_attributes(old):
        if name.startswith(_OTHER_ATTRIBUTES) or (name == _STRIPES and new.is_dir()):
            with suppress(OSError):
                os.setxattr(new, name, os.getxattr(old, name))
    if wanted == present:
        return
    mode = _copy_group_and_acls(new, wanted, present)
    if new.is_dir():
        mode |= stat.S_IRWXU  # a writer may go on after the rename
    # A chmod may discard an NFSv4 ACL. The mode usually follows from the ACL, and then needs none.
    fragile = {name: acl for name, acl in wanted.acls.items() if not name.startswith(_POSIX_ACLS)}
    if fragile and read_permissions(new) == wanted._replace(mode=mode):
        return
    _change_mode(new, mode)
    if fragile and not (mode == wanted.mode and _set_acls(new, fragile)):
        _change_mode(new, mode & stat.S_IRWXU)


def _change_mode(path: Path, mode: int) -> None:
    try:
        path.chmod(stat.S_IMODE(mode))
    except OSError as error:
        if outage_code(error):  # otherwise the file system has no modes
            raise


def _copy_group_and_acls(path: Path, wanted: Permissions, present: Permissions) -> int:
    """Apply a group and its ACLs as far as possible, and return the mode that is then safe."""
    mode = wanted.mode
    owner_only = mode & stat.S_IRWXU
    try:
        if present.group != wanted.group:
            os.chown(path, -1, wanted.group)
    except OSError as error:
        if outage_code(error):
            raise
        if wanted.acls:
            return owner_only
        mode = owner_only | (mode & mode >> 3 & stat.S_IRWXO)  # the group's members become others
    inherited = present.acls.keys() - wanted.acls.keys()
    return mode if _set_acls(path, wanted.acls, inherited) else owner_only


def _set_acls(path: Path, acls: dict[str, bytes], unwanted: Iterable[str] = ()) -> bool:
    """Remove and set ACLs, and return whether the file has `acls` when they are read back."""
    try:
        for name in unwanted:
            os.removexattr(path, name)
        for name, value in acls.items():
            if value and read_permissions(path).acls.get(name) != value:
                os.setxattr(path, name, value)
    except OSError as error:
        if outage_code(error):
            raise
        return False
    return acls.items() <= read_permissions(path).acls.items()


def keep_permissions(old: Path, new: Path) -> None:
    """Apply `copy_permissions` to a file, or to a folder and all that it contains.

    A file with a new name, such as a further shard, follows an old file with the same suffix.
    """
    if old.is_dir() and new.is_dir():
        by_suffix = {path.suffix: path for path in sorted(old.glob("*.?*")) if path.is_file()}
        for child in list(new.iterdir()):
            model = old / child.name
            if not model.exists():
                model = by_suffix.get(child.suffix, model)
            if model.exists() and not child.is_symlink():
                keep_permissions(model, child)
    elif old.is_file() and new.is_file() and new.stat().st_nlink > 1:
        if read_permissions(old) == read_permissions(new):
            return
        copy = new.with_name(f"{new.name}.partial")  # the other links keep their permissions
        create_private(copy)
        shutil.copyfile(new, copy)
        with copy.open("rb") as file:
            os.fsync(file.fileno())
        copy.replace(new)
    copy_permissions(old, new)
