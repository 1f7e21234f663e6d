"""Loads the function of --open, from the user's file or from the copy in a reading plan."""

from __future__ import annotations

import importlib
import inspect
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from msgspec import structs

from mpidl.base.files import read_value
from mpidl.base.files.masking import hide_credentials, is_masked
from mpidl.base.log import logger
from mpidl.base.usercode.allowed import find_approved_use, read_named, record_use
from mpidl.base.usercode.code import Code
from mpidl.base.usercode.copies import LARGEST_COPY
from mpidl.base.usercode.imports import ImportedFile
from mpidl.base.usercode.local import is_installed
from mpidl.comm.context import Context, together
from mpidl.data.custom.names import is_custom_dataset
from mpidl.data.schema.manifest import holds_dataset
from mpidl.data.schema.plan import OpenerPlan
from mpidl.errors import ConfigError, MpidlError
from mpidl.storage import SealFor, is_sealed, write_output

NO_OPENER = "none"  # the value of --open that reads the files directly
COPY_FOLDER = Path("code", "open")  # in a run directory
ARGUMENTS_FILE = "arguments.txt"  # in `COPY_FOLDER`


@dataclass(frozen=True)
class Opener:
    """A loaded function, and the plan that is stored for it.

    Attributes:
        arguments: The values of --arg. The plan has only hashes of the credentials among them.
        folder: The working directory after the function's file was executed.
    """

    function: Callable[..., object]
    plan: OpenerPlan
    arguments: Mapping[str, str] = field(repr=False)
    folder: Path = field(default_factory=Path.cwd)

    def locate(self, path: Path) -> Path:
        """Return an input's path. One that does not exist may be relative to `folder`."""
        if self.folder == Path.cwd() or path.exists() or not (self.folder / path).exists():
            return path
        return self.folder / path

    @contextmanager
    def entering_folder(self, path: Path) -> Iterator[Path]:
        """Yield a path that is valid in `folder`, and then restore the working directory."""
        argument = path if self.folder == Path.cwd() else path.absolute()
        with chdir(self.folder):
            yield argument

    def __call__(self, path: Path) -> object:
        arguments = {key: read_value(text) for key, text in self.arguments.items()}
        return self.function(path, **arguments)

    def describe(self, line: int | None = None) -> str:
        """Return the function's name with a line, by default the line of its definition."""
        code = getattr(inspect.unwrap(self.function), "__code__", None)
        if code is None or not self.plan.source:
            return self.plan.name
        name = self.plan.name.rpartition(":")[2]
        return f"{name} ({Path(code.co_filename).name}, line {line or code.co_firstlineno})"


@dataclass(frozen=True)
class OpenerChoice:
    """The values of --open and --arg, as the user has written them."""

    name: str = ""
    arguments: Mapping[str, str] = field(default_factory=dict)

    def applies(
        self, paths: Sequence[Path], stored: OpenerPlan | None, format: str | None = None
    ) -> bool:
        """Return whether the inputs pass through a function, which datasets never do.

        Args:
            stored: The function that a model, or the dataset of --like, remembers.
            format: The value of --format.

        Raises:
            ConfigError: A format is given too.
        """
        if self.name == NO_OPENER or not (self.name or stored):
            return False
        is_code = is_custom_dataset(str(paths[0])) and not paths[0].exists()
        if is_code or holds_dataset(paths[0]):
            return False
        if format:
            raise ConfigError(
                "does not apply to files that the function of --open reads",
                option="--format",
                remedy=f"omit --format, or read the files directly with --open {NO_OPENER}",
            )
        return True

    def load(self, stored: OpenerPlan | None, context: Context | None) -> Opener:
        """Load the named function, or else the remembered function. Collective.

        Raises:
            ConfigError: The function cannot be loaded, lacks consent, or has other parameters.
        """
        is_root = context is None or context.is_root
        with together(context, "loading the function of --open"), chdir(Path.cwd()):
            if self.name or stored is None:
                opener = self._load_named(stored, is_root=is_root)
            else:
                function = _load(_recall(stored, warns=is_root))
                arguments = {**stored.arguments, **self.arguments}
                plan = structs.replace(stored, arguments=hide_credentials(arguments))
                opener = Opener(function, plan, arguments)
            _check_parameters(opener)
        if is_root and (not self.name or opener.arguments != self.arguments):
            logger.notice(f"reading the files like the training data: {write_options(opener.plan)}")
        return opener

    def _load_named(self, stored: OpenerPlan | None, *, is_root: bool) -> Opener:
        if not self.name.rpartition(":")[2].isidentifier() or ":" not in self.name:
            what = f"expected FILE.py:FUNCTION or MODULE:FUNCTION, got {self.name!r}"
            raise ConfigError(what, option="--open", remedy="write it as in readers.py:columns")
        code = read_named(self.name, "--open")
        if is_sealed(code.path):
            raise ConfigError(
                "is encrypted, so it cannot be reviewed or executed",
                file=code.path,
                option="--open",
                remedy=f"run mpidl unseal {shlex.quote(str(code.path.parent))} --out FOLDER, "
                f"review the files, and then name FOLDER/{code.path.name}:{code.attribute}",
            )
        if code.module and is_installed(code.path):  # a library may be upgraded
            code = Code(code.name, code.path, b"")
        imports = {file.relative: file.content for file in code.imports}
        if sum(map(len, [code.content, *imports.values()])) > LARGEST_COPY:
            what = f"must have at most {LARGEST_COPY >> 20} MiB, with the local files it imports"
            raise ConfigError(what, file=code.path, remedy="install those files as a package")
        folder = Path.cwd()
        function = _load(code)
        arguments = dict(self.arguments)
        if stored is not None and stored.name.endswith(f":{code.attribute}"):
            kept = {key: text for key, text in stored.arguments.items() if _takes(function, key)}
            arguments = kept | arguments
        is_changed = stored is None or stored.sha256 != code.sha256
        plan = OpenerPlan(
            self.name,
            code.sha256,
            code.content,
            imports,
            hide_credentials(arguments),
            checks_attributes=is_changed or bool(stored and stored.checks_attributes),
        )
        if is_root:
            with chdir(folder):  # the file may have changed it
                record_use(code, _describe_use(plan))
        return Opener(function, plan, arguments)


def write_options(plan: OpenerPlan) -> str:
    """Return the options that name a function and its arguments, quoted for a shell."""
    words = [word for key, text in plan.arguments.items() for word in ("--arg", f"{key}={text}")]
    return shlex.join(["--open", plan.name, *words])


def _describe_use(plan: OpenerPlan) -> str:
    """Return the subject of consent besides the code. Arguments can select any behavior."""
    return repr(("--open", sorted(plan.arguments.items())))


def _stored_code(plan: OpenerPlan, path: Path) -> Code:
    imports = (ImportedFile(n, path.parent / n, text) for n, text in sorted(plan.imports.items()))
    return Code(plan.name, path, plan.source, path, tuple(imports))


def _recall(plan: OpenerPlan, *, warns: bool) -> Code:
    """Return the stored copy of a function that this user has named with the same arguments."""
    path = find_approved_use(_stored_code(plan, Path()), _describe_use(plan))
    if path is None:
        copy = f" (a run has a copy in {COPY_FOLDER})" if plan.source else ""
        arguments = f" with the arguments {dict(plan.arguments)!a}" if plan.arguments else ""
        raise ConfigError(
            f"the training files were read by {plan.name}{arguments}, which you have not approved "
            "here",
            option="--open",
            remedy=f"review that function{copy}, and if you trust it, name its file once, which "
            f"also approves the stored arguments: {write_options(plan)}; or read the files "
            f"directly with --open {NO_OPENER}",
        )
    code = _stored_code(plan, path)
    if warns and plan.source and _has_changed(code):
        current = plan.name if code.module else f"{path}:{code.attribute}"
        logger.warning(
            f"{path} or one of its imports has changed since the training data were read, so the "
            f"stored copy is used; for the current version, add --open {shlex.quote(current)}"
        )
    return code


def _has_changed(code: Code) -> bool:
    try:
        current = Code(code.name, code.path, code.path.read_bytes()).with_current_imports()
    except (OSError, MpidlError):
        return False  # there is no other version
    return current.sha256 != code.sha256


def _load(code: Code) -> Callable[..., object]:
    function: Callable[..., object]
    if code.content or not code.module:
        function = code.load()
        return function
    try:
        function = getattr(importlib.import_module(code.module), code.attribute)
    except (ImportError, AttributeError) as error:
        what = f"{code.name} cannot be imported: {error}"
        raise ConfigError(what, option="--open", remedy="install it, or check the name") from error
    return function


def _takes(function: Callable[..., object], key: str) -> bool:
    try:
        with suppress(ValueError):  # a compiled function may have no signature
            inspect.signature(function).bind_partial(Path(), **{key: None})
    except TypeError:
        return False
    return True


def _check_parameters(opener: Opener) -> None:
    for key, text in opener.arguments.items():
        if is_masked(text):
            what = f"{opener.describe()} needs the credential '{key}', which is never stored"
            raise ConfigError(what, option="--arg", remedy=f"add --arg {key}=VALUE")
    try:
        with suppress(ValueError):  # a compiled function may have no signature
            inspect.signature(opener.function).bind(Path(), **opener.plan.arguments)
    except TypeError as error:
        raise ConfigError(
            f"{opener.describe()} must take a path and the values of --arg: {error}",
            option="--arg",
            remedy="give one --arg KEY=VALUE for each further parameter, and no others",
        ) from None


def write_opener_copy(plan: OpenerPlan, run: Path, seal_for: SealFor) -> None:
    """Write the function's files and arguments into a run, for review. mpidl never reads them."""
    source = plan.name.rpartition(":")[0]
    main = Path(source).name if source.endswith(".py") else f"{source.replace('.', '/')}.py"
    files = {**plan.imports, main: plan.source} if plan.source else {}
    lines = (f"{key!a} = {text!a}\n" for key, text in plan.arguments.items())
    files[ARGUMENTS_FILE] = f"The values of --arg for {plan.name!a}:\n{''.join(lines)}".encode()
    for name, content in files.items():
        relative = Path(name)  # from a manifest, which anybody may have written
        if relative.is_absolute() or ".." in relative.parts or not name.isprintable():
            continue
        path = run / COPY_FOLDER / relative
        path.parent.mkdir(parents=True, exist_ok=True)
        write_output(path, content, seal_for)


def describe_expected_input(plan: OpenerPlan) -> str:
    """Return the note of `export` and `serve`, which do not run the function."""
    return (
        f"the model expects the result of {plan.name}, which has read its training files; apply "
        "the same steps to its inputs, because that function is not part of the model"
    )
