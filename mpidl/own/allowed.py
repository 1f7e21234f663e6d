"""Decides which user code may run.

Only the user's own settings may name code without a checksum; doing so records the user's consent
to that content in `~/.config/mpidl/code`. Settings from any other source (a checkpoint, a weights
file, a bundle) pass through `distrust`. Their code runs only if its content has such a record or is
listed in `MPIDL_CODE`, because their author could name any function on this machine.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any

from mpidl.environment import CODE
from mpidl.errors import ConfigError, MpidlError
from mpidl.own.code import SUFFIX, Code, Guard, is_code, read_code, read_file, split_name

COPY = "the folder 'code' of the run has a copy"
NO_CHECKSUM = "none"  # in place of a missing checksum in stored settings; matches no file
LARGEST_COPY = 16 << 20  # bytes

_agreed: ContextVar[bool] = ContextVar("agreed", default=False)
_guard: ContextVar[Guard] = ContextVar("guard", default=lambda path: nullcontext())
_copy_folders: dict[Path, None] = {}


@contextmanager
def agreed() -> Iterator[None]:
    """A block that reads settings which rank 0 has from the user, and has sent to this rank."""
    token = _agreed.set(True)
    try:
        yield
    finally:
        _agreed.reset(token)


@contextmanager
def guarded(guard: Guard) -> Iterator[None]:
    """A block in which files with code are read within `guard`, which refuses unsigned ones."""
    token = _guard.set(guard)
    try:
        yield
    finally:
        _guard.reset(token)


def distrust(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of stored settings in which all code that is named has a checksum."""
    sections = {name: _with_checksum(tree[name]) for name in ("model", "loss") if name in tree}
    return {**tree, **sections}


def _with_checksum(section: Any) -> Any:
    if is_code(section):  # the short form of a section
        section = {"name": section}
    if not isinstance(section, Mapping):
        return section
    section = dict(section)
    if isinstance(options := section.get("options"), Mapping):
        # The table of 0.1.0 is merged into its section later, and would override both keys.
        section["options"] = {k: v for k, v in options.items() if k not in ("name", "code")}
    if is_code(section.get("name")) and not section.get("code"):
        section["code"] = NO_CHECKSUM
    return section


def offer_copies(folder: Path) -> None:
    """Register a run's `code` folder as a source for content that the user has consented to."""
    _copy_folders[folder.absolute()] = None


def find_code(name: str, sha256: str, setting: str) -> Code:
    """Read the code that a setting names, without executing anything, if it may run.

    Args:
        name: See `mpidl.own.code.read_code`.
        sha256: The checksum in the settings. Empty if the user names the code now.
        setting: The setting that error messages name.

    Raises:
        ConfigError: The code is missing or has changed, or the user has not allowed it.
        SecurityError: It must be signed, and is not.
    """
    guard = _guard.get()
    if not sha256:
        code = read_code(name, setting, guard, import_packages=True)
        _record_consent(code)
        return code
    split_name(name, setting)
    listed = []
    for path in filter(None, CODE.value.split(os.pathsep)):
        listed.append(read_file(name, Path(path), guard))
        if listed[-1].sha256 == sha256:
            return listed[-1]
    try:
        code = read_code(name, setting, guard, import_packages=_agreed.get())
    except ConfigError as error:
        if trained := _find_trained(name, sha256, guard):
            return trained
        remedy = f"put it there again, or name it: {CODE.name}=FILE; {COPY}"
        raise ConfigError(error.what, where=error.where, remedy=remedy) from None
    if sha256 == NO_CHECKSUM:
        if any(code.content == allowed.content for allowed in listed):
            return code
        raise _not_allowed(code, "without a checksum")
    if code.sha256 != sha256 and (trained := _find_trained(name, sha256, guard)):
        return trained
    code.check(sha256, f"name the file as it was: {CODE.name}=FILE; {COPY}")
    if not (_agreed.get() or _consented_path(name, sha256)):
        raise _not_allowed(code, "and you have not trained with it here")
    return code


def _not_allowed(code: Code, reason: str) -> ConfigError:
    return ConfigError(
        f"a checkpoint or weights file names this code as {code.name!r}, {reason}",
        where=str(code.path),
        remedy=f"read it, and if you trust it, allow it: {CODE.name}={code.path}",
    )


def _record(name: str, sha256: str) -> Path:
    """Return the file that records consent to a class or function, and holds its file's path."""
    folder = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser()
    return folder / "mpidl" / "code" / f"{sha256}.{name.rpartition(':')[2]}"


def _record_consent(code: Code) -> None:
    record = _record(code.name, code.sha256)
    with suppress(OSError):  # without a home directory, MPIDL_CODE gives consent
        record.parent.mkdir(parents=True, exist_ok=True)
        record.write_text(str(code.path.absolute()), "utf-8", "surrogateescape")


def _consented_path(name: str, sha256: str) -> Path | None:
    """Return the path that this content had when the user named it, or None without consent."""
    if not sha256.isalnum():
        return None
    try:
        path = Path(_record(name, sha256).read_text("utf-8", "surrogateescape") or "-")
    except (OSError, ValueError):
        return None
    source = name.rpartition(":")[0]
    if source.endswith(SUFFIX):
        return path
    # A dotted name imports its packages, so it must lead to the file that the user named: stored
    # settings could otherwise pair trusted content with a package of their choice.
    module = path.parent if path.stem == "__init__" else path.with_suffix("")
    packages = tuple(source.split("."))
    return path if len(packages) == 1 or module.parts[-len(packages) :] == packages else None


def _find_trained(name: str, sha256: str, guard: Guard) -> Code | None:
    """Return content that the user has trained with, from its original path or a run's copy."""
    original = _consented_path(name, sha256)
    if original is None:
        return None
    copies = (path for folder in tuple(_copy_folders) for path in folder.glob(f"*{SUFFIX}"))
    for path in (original, *copies):
        with suppress(OSError, MpidlError):
            if path.is_file() and path.stat().st_size <= LARGEST_COPY:
                code = read_file(name, path, guard)
                if code.sha256 == sha256:
                    return replace(code, original=original)
    return None
