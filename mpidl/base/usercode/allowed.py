"""Decides which user code may run.

Only the user's own settings may name code without a checksum; doing so records the user's consent
to that content in `~/.config/mpidl/code`. Settings from any other source (a checkpoint, a weights
file, a bundle) pass through `distrust`. Their code runs only if its content has such a record or is
listed in `MPIDL_CODE`, because their author could name any function on this machine.

The checksum covers the user's files that the code imports, and each of them must pass the guard.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

from mpidl.base.environment import CODE
from mpidl.base.usercode.code import (
    SHIPPED,
    SUFFIX,
    Code,
    Guard,
    is_code,
    read_code,
    read_file,
    split_name,
)
from mpidl.base.usercode.copies import is_readable_copy, with_copied_imports
from mpidl.errors import ConfigError, MpidlError

COPY = "the folder 'code' of the run has a copy; name that folder to allow its imports too"
NO_CHECKSUM = "none"  # in place of a missing checksum in stored settings; matches no file
DATA_CODE_KEYS = "train", "validation", "test", "collate"  # settings of [data] that may name code
_IMPORT = re.compile(rb"^\s*(?:from|import)\s+(\w+)", re.MULTILINE)

_agreed: ContextVar[bool] = ContextVar("agreed", default=False)
_guard: ContextVar[Guard] = ContextVar("guard", default=lambda path: nullcontext())
_copy_folders: dict[Path, None] = {}


@contextmanager
def agreed() -> Iterator[None]:
    """Trust the settings read in the `with` block, because the user has written them."""
    token = _agreed.set(True)
    try:
        yield
    finally:
        _agreed.reset(token)


def is_agreed() -> bool:
    """Return whether the caller runs within `agreed`."""
    return _agreed.get()


@contextmanager
def guarded(guard: Guard) -> Iterator[None]:
    """Check the code files read in the `with` block with `guard`, which may require signatures."""
    token = _guard.set(guard)
    try:
        yield
    finally:
        _guard.reset(token)


def distrust(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of stored settings that cannot run code without the user's consent.

    Callbacks are removed, and every other setting that names code must have a checksum.
    """
    sections = {name: _with_checksum(tree[name]) for name in ("model", "loss") if name in tree}
    if isinstance(train := tree.get("train"), Mapping):  # a tracker would send data elsewhere
        sections["train"] = {key: train[key] for key in train if key != "callbacks"}
    if isinstance(data := tree.get("data"), Mapping):
        sections["data"] = _with_data_checksums(data)
    return {**tree, **sections}


def _with_data_checksums(section: Mapping[str, Any]) -> dict[str, Any]:
    """Return `[data]` with a checksum, or a placeholder, for each setting that names code."""
    checksums = dict(known) if isinstance(known := section.get("code"), Mapping) else {}
    for key in DATA_CODE_KEYS:
        value = section.get(key)
        names = value if isinstance(value, list | tuple) else [value]
        if any(is_code(name) and "://" not in str(name) for name in names):
            checksums[key] = checksums.get(key) or NO_CHECKSUM
    return {**section, "code": checksums} if checksums else dict(section)


def _with_checksum(section: Any) -> Any:
    if is_code(section):  # the short form of a section
        section = {"name": section}
    if not isinstance(section, Mapping):
        return section
    section = dict(section)
    if isinstance(options := section.get("options"), Mapping):
        # A stored `options` table is merged into its section later, and would override both keys.
        section["options"] = {k: v for k, v in options.items() if k not in ("name", "code")}
    if is_code(section.get("name")) and not section.get("code"):
        section["code"] = NO_CHECKSUM
    return section


def offer_copies(folder: Path) -> None:
    """Also look in a run's `code` folder for source files that the user has allowed."""
    _copy_folders.pop(folder.absolute(), None)  # the last one is that of the current run
    _copy_folders[folder.absolute()] = None


def find_code(name: str, sha256: str, setting: str) -> Code:
    """Read the source code that a setting names, and check that it is allowed to run.

    The parent packages of a module are imported only if the user's own settings name it.

    Args:
        name: See `mpidl.base.usercode.code.read_code`.
        sha256: The checksum in the settings. Empty if the user names the code now.
        setting: The setting that error messages name.

    Raises:
        ConfigError: The code is missing or has changed, or the user has not allowed it.
        SecurityError: It must be signed, and is not.
    """
    if name in SHIPPED:
        return Code(name, Path(name), b"")
    guard = _guard.get()
    if not sha256:
        code = read_named(name, setting)
        _record_consent(code, code.sha256)
        return code
    split_name(name, setting)
    listed = []
    for allowed, folders in _read_listed(name, guard):
        listed.append(allowed.content)
        if matching := _matching(allowed, sha256, folders, guard):
            return matching
    try:
        code = read_code(name, setting, guard, import_packages=_agreed.get())
    except ConfigError as error:
        if trained := _find_trained(name, sha256, guard):
            return trained
        remedy = f"put it there again, or name it: {CODE.name}=FILE; {COPY}"
        copies = list(_copy_folders)
        if copies and copies[-1].is_dir():
            remedy = (
                f"review the run's copy of the code in {copies[-1]}, and if you trust it, allow "
                f"it: {CODE.name}={shlex.quote(str(copies[-1]))}"
            )
        raise error.replace(remedy=remedy) from None
    if sha256 != NO_CHECKSUM:
        return _find_checked(code, sha256, guard)
    if code.content not in listed:
        raise _not_allowed(code, "without a checksum")
    _allow_imports(code.with_current_imports(), guard)
    return code


def read_named(name: str, setting: str) -> Code:
    """Read the code that the user names now, with its imports. This records no consent."""
    guard = _guard.get()
    code = read_code(name, setting, guard, import_packages=True).with_current_imports()
    _allow_imports(code, guard)
    return code


def record_use(code: Code, use: str) -> None:
    """Record consent to one use of some code. Consent to a model and to a use are independent."""
    _record_consent(code, _digest_use(code, use))


def find_approved_use(stored: Code, use: str) -> Path | None:
    """Return the file that the user has named for this content and use; None without consent."""
    consented = _read_record(_record(stored.name, _digest_use(stored, use)))
    named = os.path.realpath(stored.name.rpartition(":")[0])
    candidates = [path for path in consented if os.path.realpath(path) == named] or consented
    return candidates[-1] if candidates else None


def _digest_use(code: Code, use: str) -> str:
    # A module's name is included, because it decides which packages are imported.
    return hashlib.sha256(ascii((code.sha256, code.module, use)).encode()).hexdigest() + "-use"


def find_edited(trained: Code) -> Code | None:
    """Return the current version of trained code, if the user's own file has changed since.

    The file must be one from which the user has run the trained code.
    """
    path = trained.location()
    known = map(os.path.realpath, _consented_paths(trained.name, trained.sha256))
    if os.path.realpath(path) not in known:
        return None
    try:
        current = Code(trained.name, path, path.read_bytes()).with_current_imports()
    except (OSError, MpidlError):
        return None
    return None if trained.sha256 in (current.sha256, current.file_sha256) else current


def _find_checked(named: Code, sha256: str, guard: Guard) -> Code:
    """Return the version of `named` that has the checksum `sha256`, if it is allowed to run."""
    consented = _consented_paths(named.name, sha256)
    copies = _copy_folders if consented or _agreed.get() else ()
    code = _matching(named, sha256, copies, guard)
    if code is None:
        if trained := _find_trained(named.name, sha256, guard):
            return trained
        imports = " or one of its imports" if named.with_current_imports().imports else ""
        raise ConfigError(
            f"this file{imports} has changed since the model was trained; the model refers to it "
            "as "
            f"{named.name!r}",
            file=named.path,
            remedy=f"name the file as it was at training time: {CODE.name}=FILE; {COPY}",
        )
    if _agreed.get():
        return code
    if not consented:
        raise _not_allowed(code, "and you have not trained with it here")
    return _with_original(code, consented)


def _read_listed(name: str, guard: Guard) -> Iterator[tuple[Code, list[Path]]]:
    """Yield each file that `MPIDL_CODE` allows, with the folders that may hold its imports."""
    for path in map(Path, filter(None, CODE.value.split(os.pathsep))):
        if path.is_dir():
            for file in sorted(filter(is_readable_copy, path.glob(f"*{SUFFIX}"))):
                yield read_file(name, file, guard), [path]
        else:
            yield read_file(name, path, guard), []


def _matching(code: Code, sha256: str, copies: Iterable[Path], guard: Guard) -> Code | None:
    """Return `code` with those versions of its imports that give the checksum `sha256`.

    Args:
        copies: The `code` folders of runs to take the imports from if the user's files differ.
    """
    if code.sha256 == sha256:
        return code
    candidates = (with_copied_imports(code, folder, sha256) for folder in tuple(copies))
    for candidate in chain([code.with_current_imports()], candidates):
        if candidate.sha256 == sha256:
            _allow_imports(candidate, guard)
            return candidate
    return None


def _allow_imports(code: Code, guard: Guard) -> None:
    """Read the imported files again under the guard, which may require their signatures."""
    for file in code.imports:
        if read_file(code.name, file.path, guard).content != file.content:
            raise ConfigError(
                "the file changed while it was read", file=file.path, remedy="start again"
            )


def _not_allowed(code: Code, reason: str) -> ConfigError:
    imports = ", ".join(str(file.path) for file in code.imports)
    return ConfigError(
        f"a checkpoint or weights file names this code as {code.name!r}, {reason}",
        file=code.path,
        remedy=f"read it{f' and its imports ({imports})' if imports else ''}, and if you trust it, "
        f"allow it: {CODE.name}={code.path}",
    )


def _record(name: str, sha256: str) -> Path:
    """Return the path of the file that records the user's consent to run this code."""
    folder = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser()
    return folder / "mpidl" / "code" / f"{sha256}.{name.rpartition(':')[2]}"


def _record_consent(code: Code, digest: str) -> None:
    record = _record(code.name, digest)
    with suppress(OSError):  # without a home directory, MPIDL_CODE gives consent
        record.parent.mkdir(parents=True, exist_ok=True)
        if (path := code.path.absolute()) not in _read_record(record):
            with record.open("a", encoding="utf-8", errors="surrogateescape") as file:
                file.write(f"\n{path}")


def _read_record(record: Path) -> list[Path]:
    try:
        return [
            Path(line) for line in record.read_text("utf-8", "surrogateescape").split("\n") if line
        ]
    except (OSError, ValueError):
        return []


def _consented_paths(name: str, sha256: str) -> list[Path]:
    """Return the paths from which the user has run this code; empty if there is no consent."""
    paths = _read_record(_record(name, sha256)) if sha256.isalnum() else []
    packages = tuple(name.rpartition(":")[0].split("."))
    if packages[-1] == "py" or len(packages) == 1:
        return paths
    # A dotted name imports its packages, so it must lead to a file that the user named: stored
    # settings could otherwise pair trusted content with a package of their choice.
    modules = (path.parent if path.stem == "__init__" else path.with_suffix("") for path in paths)
    pairs = zip(paths, modules, strict=True)
    return [path for path, module in pairs if module.parts[-len(packages) :] == packages]


def _with_original(code: Code, consented: list[Path]) -> Code:
    """Choose the project folder from which `code` imports its local modules.

    The choice is limited to folders in which the user has run this code.

    Raises:
        ConfigError: The user has trained with this content in several projects, and its imports
            depend on which one is meant.
    """
    source = code.name.rpartition(":")[0]
    if not source.endswith(SUFFIX):
        return replace(code, original=consented[-1])
    named = Path(source)
    for path in consented:
        # the same layout below the working directory is the user's project, moved or copied
        is_moved = ".." not in named.parts and path.parts[-len(named.parts) :] == named.parts
        if os.path.realpath(path) == os.path.realpath(named) or (is_moved and named.exists()):
            return code if code.path == named else replace(code, original=named)
    imported = [os.fsdecode(module) for module in _IMPORT.findall(code.content)]
    projects = {
        path.parent.resolve(): path
        for path in consented
        if any(path.with_name(m + suffix).exists() for m in imported for suffix in ("", SUFFIX))
    }
    if len(projects) > 1:
        raise ConfigError(
            f"cannot tell which local modules {code.name!r} should import: you have trained with "
            "this file in several folders",
            file=", ".join(map(str, projects)),
            remedy=f"name the file of the right project: {CODE.name}=FILE",
        )
    return replace(code, original=next(iter(projects.values()), consented[-1]))


def _find_trained(name: str, sha256: str, guard: Guard) -> Code | None:
    """Find the source file that the user trained with: the original, or a copy in a run."""
    consented = _consented_paths(name, sha256)
    copies = (path for folder in tuple(_copy_folders) for path in folder.glob(f"*{SUFFIX}"))
    for path in (*reversed(consented), *copies) if consented else ():
        try:
            code = read_file(name, path, guard) if is_readable_copy(path) else None
            code = code and _matching(code, sha256, _copy_folders, guard)
        except (OSError, MpidlError):
            continue
        if code is not None:
            return _with_original(code, consented)
    return None
