"""Submits Python scripts and batch inference as jobs, after static checks on the login node."""

from __future__ import annotations

import ast
import io
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from mpidl.base.files import meant
from mpidl.base.log import logger
from mpidl.cluster.profile import ClusterProfile
from mpidl.cluster.records import SERVE
from mpidl.cluster.schedulers import find_scheduler
from mpidl.cluster.script import JobKind, set_arguments
from mpidl.cluster.sizing import JobOptions, JobWorkload, Settings
from mpidl.cluster.submit import REQUIRE_GPUS, JobDraft, plan_request
from mpidl.errors import ConfigError, os_remedy
from mpidl.launch.identity import find_script_code
from mpidl.launch.settings import has_python_header

SCRIPT, NOTEBOOK = ".py", ".ipynb"
# Packages that can distribute work across ranks
TOGETHER = frozenset({"mpidl", "mpi4py", "torch", "jax", "tensorflow", "horovod", "petsc4py"})
SPAWN = re.compile(r"torch\.multiprocessing(\.spawn)?\.(spawn|start_processes)")


def is_program(path: str) -> bool:
    """Return whether `path` is a Python script rather than a TOML configuration.

    Raises:
        ConfigError: The file is a script in another language.
    """
    if Path(path).suffix in (SCRIPT, NOTEBOOK):
        return True
    try:
        with open(path, "rb") as file:
            first = file.readline(200)
    except OSError:
        return False
    if first.startswith(b"#!") and not has_python_header(path):
        raise ConfigError(
            "is a script of another language, not Python",
            file=path,
            remedy="pass the Python script or TOML file that this script runs; or submit it "
            "with the batch system's own command, such as sbatch",
        )
    return first.startswith(b"#!")


def draft_program(
    wish: JobOptions, profile: ClusterProfile, options: Sequence[str] = ()
) -> JobDraft:
    """Check a Python script and size its job.

    Args:
        options: Options of `mpidl launch`, each as one word: "--name=value".

    Raises:
        MpidlError: The job could not start, or would end at once.
    """
    _check_options(wish)
    is_module = "--module" in options
    tree = None
    if is_module:
        _check_module(wish.config, checks_imports=wish.has_software)
    else:
        tree = check_program(wish.config, checks_imports=wish.has_software)
    scheduler = find_scheduler(profile.cluster.scheduler)
    request = plan_request(scheduler, wish, profile, JobWorkload())
    if tree is not None and request.ranks > 1 and _calls_spawn(tree):
        logger.info(
            f"{wish.config} calls torch.multiprocessing.spawn, and the job runs {request.ranks} "
            "copies of it on each node; if it starts its own ranks, use --ranks-per-node 1"
        )
    run_dir = dict(option.partition("=")[::2] for option in options).get("--run-dir", "")
    if wish.sweep:
        run_dir = run_dir.replace("%a", "0")
    arguments = set_arguments(
        [wish.config, *wish.arguments], [words_of(task) for task in wish.sweep]
    )
    arguments.insert(0, f"launch_options=({shlex.join(options)})")
    code = find_script_code(wish.config, is_module=is_module)
    patterns = [word.partition("=")[2] for word in options if word.startswith("--checkpoints=")]
    return JobDraft("program", request, arguments, (), run_dir, code, tuple(patterns))


def draft_batch(wish: JobOptions, profile: ClusterProfile, work: JobWorkload) -> JobDraft:
    """Size the job of `mpidl predict`, `generate`, `evaluate` or `serve`.

    Raises:
        MpidlError: The job could not start.
    """
    _check_options(wish)
    scheduler = find_scheduler(profile.cluster.scheduler)
    request = plan_request(scheduler, wish, profile, work)
    kind: JobKind = "serve"
    words = [*wish.arguments]
    if wish.config != SERVE:
        kind = "batch"
        words.insert(0, wish.config)
    arguments = set_arguments(words, list(map(words_of, wish.sweep)))
    if request.gpus and work.can_use(request.gpu_vendor) and work.backend == "auto":
        arguments = [*REQUIRE_GPUS, *arguments]
    return JobDraft(kind, request, arguments)


def _check_options(wish: JobOptions) -> None:
    """Reject options that apply only to TOML configurations."""
    given = {"--set": bool(wish.overrides), "--simulate": wish.simulate is not None}
    for option, is_given in given.items():
        if is_given:
            raise ConfigError(
                f"this option is for runs of a TOML file only, not for {wish.config}",
                option=option,
                remedy=f"its own arguments come after --: mpidl submit {wish.config} -- ARGUMENTS",
            )


def words_of(settings: Settings) -> list[str]:
    """Convert the settings of a sweep task to command-line arguments.

    `lr = 0.1` becomes `--lr 0.1`, and a list becomes several values. True becomes a bare flag, and
    False is omitted.
    """
    words: list[str] = []
    for name, value in settings.items():
        if value is False:
            continue
        words.append(f"--{name}")
        if isinstance(value, list):
            words += map(str, value)
        elif value is not True:
            words.append(str(value))
    return words


def _check_module(name: str, *, checks_imports: bool) -> None:
    if not all(part.isidentifier() for part in name.split(".")) or name.endswith(SCRIPT):
        remedy = "pass a dotted name such as package.train, or a script without -m"
        raise ConfigError(f"{name!r} is not the name of a module", option="-m", remedy=remedy)
    if checks_imports and not find_script_code(name, is_module=True):
        logger.info(
            f"this Python ({sys.executable}) has no module {name}: the job ends at once, unless "
            "cluster.setup provides it"
        )


def check_program(path: str, *, checks_imports: bool = True) -> ast.Module:
    """Return a script's syntax tree, and warn about imports that are not installed.

    Raises:
        ConfigError: The file is not a Python script, or has a syntax error.
    """
    source = _read_source(Path(path))
    try:
        tree = ast.parse(source, path)
    except (SyntaxError, ValueError, RecursionError) as error:  # ValueError: a byte 0
        line = getattr(error, "lineno", None)
        text = (getattr(error, "text", None) or "").strip()
        raise ConfigError(
            f"is not valid Python {sys.version_info.major}.{sys.version_info.minor}: "
            f"{getattr(error, 'msg', error)}{text and f': {text}'}",
            where=f"{path}, line {line}" if line else path,
            remedy="correct that line",
            file=path,
        ) from error
    folder = Path(path).absolute().parent
    names = dict.fromkeys(_imported(tree))
    local = [name for name in names if PathFinder.find_spec(name, [str(folder)])]
    missing = [name for name in names if not _is_installed(name) and name not in local]
    if missing and checks_imports:
        logger.info(
            f"{path} imports {', '.join(missing)}, which this Python ({sys.executable}) does not "
            "have: the job ends at once, unless cluster.setup gives it another one"
        )
    if not local and not TOGETHER & names.keys():
        logger.info(
            f"{path} imports no distributed package, such as mpidl or mpi4py, so each "
            "rank runs all of it; use --ranks-per-node 1 for one process per node"
        )
    return tree


def _calls_spawn(tree: ast.Module) -> bool:
    """Return whether a script calls `torch.multiprocessing.spawn`, under any imported name."""
    imported: dict[str, str] = {}
    called = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                imported[alias.asname or alias.name] = f"{node.module}.{alias.name}"
        elif isinstance(node, ast.Call):
            called.append(node.func)
    for function in called:
        path = ""
        owner = function
        while isinstance(owner, ast.Attribute):
            path = f".{owner.attr}{path}"
            owner = owner.value
        if isinstance(owner, ast.Name) and SPAWN.fullmatch(imported.get(owner.id, owner.id) + path):
            return True
    return False


def _read_source(path: Path) -> bytes:
    if path.suffix == NOTEBOOK:
        converted = path.with_suffix(SCRIPT).name
        remedy = f"jupyter nbconvert --to script {path}, then submit {converted}"
        raise ConfigError("is a notebook, which jobs cannot run", file=path, remedy=remedy)
    try:
        with io.open_code(str(path.absolute())) as file:
            return file.read()
    except OSError as error:
        remedy = meant(path) or os_remedy(error.errno or 0)
        what = f"cannot be read: {error.strerror}"
        raise ConfigError(what, file=path, remedy=remedy) from error


def _imported(tree: ast.Module) -> Iterator[str]:
    """Yield the packages that a script imports unconditionally at the top level."""
    for node in tree.body:
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]


def _is_installed(name: str) -> bool:
    """Return whether a package is installed, without importing it."""
    try:
        return name in sys.stdlib_module_names or find_spec(name) is not None
    except ValueError:  # a module that was made by hand
        return True
