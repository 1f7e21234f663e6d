"""Code of a user's own that settings name: "net.py:Net", or "package.module:Net".

A file is read once: what is compared with a checksum is what runs.
"""

from __future__ import annotations

import hashlib
import types
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from mpidl.errors import ConfigError, nearest
from mpidl.extras import EXTRAS, pip_install
from mpidl.files import reading
from mpidl.own.modules import execute_file, execute_module, find_module

SUFFIX = ".py"
Guard = Callable[[Path], AbstractContextManager[None]]
_files: set[Path] = set()  # that were executed


def is_code(name: object) -> bool:
    """Whether a setting names code, and not something that is registered."""
    return isinstance(name, str) and (":" in name or name.endswith(SUFFIX))


@dataclass(frozen=True)
class Code:
    """A file with code.

    Attributes:
        name: The code as settings name it, "FILE.py:NAME" or "MODULE:NAME".
        original: The file that the user trained with, if `path` may be a run's copy of it. Modules
            are imported from next to the original, never from a run directory.
    """

    name: str
    path: Path
    content: bytes
    original: Path | None = None

    @property
    def sha256(self) -> str:
        """Its checksum."""
        return hashlib.sha256(self.content).hexdigest()

    @property
    def attribute(self) -> str:
        """What of the file is meant."""
        return self.name.rpartition(":")[2]

    def check(self, sha256: str, remedy: str) -> None:
        """Refuse a file that is not what it was.

        Raises:
            ConfigError: Its checksum is another one.
        """
        if self.sha256 != sha256:
            raise ConfigError(
                f"has changed since the model was trained that names {self.name!r}",
                file=self.path,
                remedy=remedy,
            )

    def load(self) -> Any:
        """The function or class that the setting names; its file is executed once.

        Raises:
            ConfigError: The file cannot be executed, or has nothing of that name.
        """
        source, _, attribute = self.name.rpartition(":")
        module = _execute(source, self.path, self.content, self.original or self.path)
        found = getattr(module, attribute, None)
        if callable(found):
            return found
        own = [
            key
            for key, value in vars(module).items()
            if callable(value) and getattr(value, "__module__", "") == module.__name__
        ]
        raise ConfigError(
            f"there is no class or function {attribute!r}",
            file=self.path,
            remedy=nearest(attribute, own, f"{source}:"),
        )


def split_name(name: str, setting: str) -> tuple[str, str]:
    """Split "net.py:Net" into the file or module and the name of the class or function.

    Raises:
        ConfigError: One of the two is missing.
    """
    source, _, attribute = name.rpartition(":")
    if not source or not attribute.isidentifier():
        example = f"{source or name.strip(':')}:Net"
        raise ConfigError(
            f"{setting} is {name!r}: it does not say what to take from that file",
            setting=setting,
            remedy=f'write the name of the class or function after a colon: "{example}"',
        )
    return source, attribute


def read_code(name: str, setting: str, guard: Guard, *, import_packages: bool = False) -> Code:
    """Find and read the file that a setting names.

    Args:
        name: "file.py:name", relative to the working directory, or "package.module:name".
        setting: Setting that error messages name.
        guard: A block in which a file may be read.
        import_packages: See `mpidl.own.modules.find_module`.

    Raises:
        ConfigError: There is no such file.
    """
    source, _ = split_name(name, setting)
    path = Path(source) if source.endswith(SUFFIX) else find_module(source, import_packages)
    if path is None or not path.is_file():
        kind = "file" if source.endswith(SUFFIX) else "Python module"
        raise ConfigError(
            f"{setting} is {name!r}, but there is no {kind} {source!r}",
            where=str(Path.cwd()),
            setting=setting,
            file=source,
            remedy="paths are relative to the working directory; a module must be installed, or "
            "lie in a folder of PYTHONPATH",
        )
    return read_file(name, path, guard)


def read_file(name: str, path: Path, guard: Guard) -> Code:
    """Read the file `path` as the one that a setting means by `name`."""
    with guard(path), reading(path):
        return Code(name, path, path.read_bytes())


@cache
def _execute(source: str, path: Path, content: bytes, original: Path) -> types.ModuleType:
    """Execute `content`, which was read from `path`, as the file or module `source`."""
    _files.add(path)
    try:
        if source.endswith(SUFFIX):
            return execute_file(path, content, original)
        return execute_module(source, path, content, original)
    except Exception as error:
        raise ConfigError(
            f"cannot be executed: {explain(error, path)}",
            file=path,
            remedy=_remedy(error),
        ) from error


def _remedy(error: Exception) -> str:
    """What to do about a file that cannot be executed."""
    package = (getattr(error, "name", None) or "").partition(".")[0]
    if isinstance(error, ImportError) and package in EXTRAS:
        return pip_install(EXTRAS[package])
    return "correct the file; 'python FILE' shows the whole error"


def explain(error: BaseException, path: Path | None = None) -> str:
    """An error of somebody's code: its kind, first line, and where it was raised.

    Args:
        path: The file; None: any that settings have named.
    """
    text = next(iter(str(error).strip().splitlines()), "")
    files = {str(path)} if path is not None else {str(one) for one in _files}
    place, trace = "", error.__traceback__
    if path is not None and isinstance(error, SyntaxError):
        place = f" (line {error.lineno})"
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if file in files:
            place = f" ({Path(file).name}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return f"{type(error).__name__}{': ' if text else ''}{text}{place}"
