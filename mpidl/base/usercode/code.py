"""Reads and executes user code that settings name as "net.py:Net" or "package.module:Net".

A file is read only once, so the content that is checksummed is the content that runs.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import sys
import types
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from mpidl.base.files import reading
from mpidl.base.log import logger
from mpidl.base.usercode.execution import (
    PrivatePackage,
    execute_file,
    execute_module,
    extend_search_path,
    find_module,
    private_names,
    public_name,
)
from mpidl.base.usercode.imports import INIT, Folders, ImportedFile, find_imports
from mpidl.base.usercode.local import is_installed
from mpidl.base.usercode.opened import FileHashes, hash_file, record_files
from mpidl.base.usercode.remedies import execution_remedy
from mpidl.errors import ConfigError, nearest

SUFFIX = ".py"
CAUSAL_LM, CLASSIFIER = "mpidl.finetune.modules:CausalLM", "mpidl.finetune.modules:Classifier"
IMAGE_CLASSIFIER = "mpidl.finetune.modules:ImageClassifier"
# Modules that are part of mpidl. They need no consent, and an upgrade does not count as a change.
SHIPPED = frozenset({CAUSAL_LM, CLASSIFIER, IMAGE_CLASSIFIER})
Guard = Callable[[Path], AbstractContextManager[None]]
_files: dict[Path, set[str]] = {}  # for each executed file, its path and those of its imports
_opened: dict[int, FileHashes] = {}  # the files that each executed module has read, by its id
_executions: Counter[Path] = Counter()  # see `forget_execution`


def is_code(name: object) -> bool:
    """Return whether a setting refers to user code instead of a registered name."""
    return isinstance(name, str) and (":" in name or name.endswith(SUFFIX))


@dataclass(frozen=True)
class Code:
    """The content of a user's source file, and the name that refers to it.

    Attributes:
        name: The code as settings name it, "FILE.py:NAME" or "MODULE:NAME".
        original: The file that the user trained with, if `path` may be a run's copy of it. Modules
            are imported from next to the original, never from a run directory.
        imports: The user's files that this file imports; the checksum covers them too. Empty for
            code from a checkpoint that lists no imports; they are then read only when the
            code is loaded.
    """

    name: str
    path: Path
    content: bytes
    original: Path | None = None
    imports: tuple[ImportedFile, ...] = ()

    @property
    def file_sha256(self) -> str:
        """The checksum of the named file alone."""
        return hashlib.sha256(self.content).hexdigest()

    @property
    def sha256(self) -> str:
        """The checksum of the named file and of the files that it imports."""
        if not self.imports:
            return self.file_sha256
        # No Python file contains a zero byte, so no single file has this checksum.
        digest = hashlib.sha256(f"\0{self.file_sha256}".encode())
        for file in self.imports:
            digest.update(os.fsencode(f"\0{file.relative}\0"))
            digest.update(hashlib.sha256(file.content).digest())
        return digest.hexdigest()

    @property
    def module(self) -> str:
        """The dotted name of the module that the settings name; "" if they name a file."""
        source = self.name.rpartition(":")[0]
        return "" if source.endswith(SUFFIX) else source

    def with_current_imports(self) -> Code:
        """Return this code with the user's files that it imports, as they are now."""
        return replace(self, imports=find_imports(self.content, self.location(), self.module))

    def location(self) -> Path:
        """Return the path of the file in the user's project, if it is known."""
        current = find_module(self.module, False) if self.module else None
        return current or self.original or self.path

    @property
    def attribute(self) -> str:
        """The name of the class or function within the file."""
        return self.name.rpartition(":")[2]

    def _run(self) -> types.ModuleType:
        if self.name in SHIPPED:
            return importlib.import_module(self.module)
        source = self.name.rpartition(":")[0]
        complete = self if self.imports else self.with_current_imports()
        file = replace(complete, name=f"{source}:", original=self.original or self.path)
        return _execute(file, _executions[self.path])

    def opened_files(self) -> FileHashes:
        """Return the hashes of the files that were read while the code was executed."""
        return _opened.get(id(self._run()), {})

    def load(self, *, any_object: bool = False) -> Any:
        """Return the function or class that the setting names; its file is executed once.

        Args:
            any_object: Also accept an object that is not callable, such as a dataset.

        Raises:
            ConfigError: The file cannot be executed, or has nothing of that name.
        """
        source, _, attribute = self.name.rpartition(":")
        module = self._run()
        target = getattr(module, attribute, None)
        if callable(target) or (any_object and target is not None):
            return target
        defined = [
            key
            for key, value in vars(module).items()
            if callable(value) and getattr(value, "__module__", "") == module.__name__
        ]
        raise ConfigError(
            f"there is no class or function {attribute!r}",
            file=self.path,
            remedy=nearest(attribute, defined, f"{source}:"),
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
            f"{setting} is {name!r}, but must also name a class or function in that file",
            setting=setting,
            remedy=f'write the name of the class or function after a colon: "{example}"',
        )
    return source, attribute


def read_code(name: str, setting: str, guard: Guard, *, import_packages: bool = False) -> Code:
    """Find and read the file that a setting names.

    Args:
        name: "file.py:name", relative to the working directory, or "package.module:name".
        setting: Setting that error messages name.
        guard: Returns a context manager within which a file is read, for access checks.
        import_packages: See `mpidl.base.usercode.execution.find_module`.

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
            "be on PYTHONPATH",
        )
    return read_file(name, path, guard)


def read_file(name: str, path: Path, guard: Guard) -> Code:
    """Read `path` as the source file of the code reference `name`."""
    with guard(path), reading(path):
        return Code(name, path, path.read_bytes())


@cache
def _execute(code: Code, number: int) -> types.ModuleType:
    """Execute the verified content of a file as a module, once for each `number`."""
    _files[code.path] = {
        str(file) for file in (code.path, *(imported.path for imported in code.imports))
    }
    original = code.original or code.path
    if not code.module:
        extend_search_path(original)
    folders, modules = list(sys.path), set(sys.modules)
    opened: FileHashes = {}
    try:
        private = private_names(code.imports, code.module or original.stem)
        with record_files(opened):
            if private:
                module = _execute_privately(code, private)
            elif code.module:
                module = execute_module(code.module, code.path, code.content, original)
            else:
                module = execute_file(code.path, code.content, original)
    except Exception as error:
        raise ConfigError(
            f"the file cannot be executed: {explain(error, code.path)}",
            file=code.path,
            remedy=execution_remedy(error, original, code.content, code.module),
        ) from error
    unsaved = _warn_of_unsaved(code, set(sys.modules) - modules, folders)
    _opened[id(module)] = opened | {path: hash_file(path) for path in unsaved if path.is_file()}
    return module


def forget_execution(code: Code) -> None:
    """Make the next use of a file execute it again, as in a new process."""
    _executions[code.path] += 1


def _execute_privately(code: Code, private: set[str]) -> types.ModuleType:
    """Execute a file in a uniquely named package, with fresh copies of `private` imports."""
    location = code.location()
    name = code.module or location.stem.replace(".", "_")
    while not code.module and any(file.module.split(".")[0] == name for file in code.imports):
        name += "_"
    private = {*private, name.partition(".")[0]}
    is_package = bool(code.module) and location.name == INIT
    relative = name.replace(".", "/") + (f"/{INIT}" if is_package else SUFFIX)
    files = [file for file in code.imports if file.module.partition(".")[0] in private]
    files.append(ImportedFile(relative, code.path, code.content))
    folders = Folders(location, code.module)
    return PrivatePackage(code.sha256, files, folders, {name: location}).import_module(name)


def _warn_of_unsaved(code: Code, imported: set[str], folders: list[str]) -> list[Path]:
    """Warn of the user files that `code` has imported but that no run saves, and return them.

    Args:
        folders: `sys.path` before the execution. Files found there count as libraries and cause no
            warning, unless they are next to `code`.
    """
    home = code.location().absolute()
    # `multiprocessing` adds the script under a second name when it is first imported.
    known = {"__mp_main__", code.module or home.stem, *(file.module for file in code.imports)}
    known.add("mpidl_autoload")  # part of mpidl, but outside its package
    unsaved = []
    for name in sorted(imported):
        file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
        if not isinstance(file, str) or not file.endswith(SUFFIX) or public_name(name) in known:
            continue
        path = Path(file)
        if path.is_absolute() and path != home and not is_installed(path):
            root = path.parents[public_name(name).count(".") + (path.name == INIT) :][:1]
            if root == (home.parent,) or not any(str(folder) in folders for folder in root):
                unsaved.append(path)
    if unsaved:
        logger.warning(
            f"{code.path} imports {unsaved[0]}, which is not saved with the run: the trained "
            "model needs it unchanged. To save it, import it with an import statement from the "
            "folder of the model, the working directory or PYTHONPATH"
        )
    return unsaved


def explain(error: BaseException, path: Path | None = None) -> str:
    """Summarize an exception from user code: its type, first line and source location.

    Args:
        path: The file whose line to report. If None, any user file that has been executed.
    """
    text = next(iter(str(error).strip().splitlines()), "")
    files = set().union(*_files.values()) if path is None else _files.get(path, {str(path)})
    place, trace = "", error.__traceback__
    if path is not None and isinstance(error, SyntaxError):
        place = f" (line {error.lineno})"
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if file in files:
            place = f" ({Path(file).name}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return f"{type(error).__name__}{': ' if text else ''}{text}{place}"
