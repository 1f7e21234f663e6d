"""`mpidl COMMAND ...`: parses the command line, runs the command, ends all ranks when it fails.

Exit status: 0 success; 1 an error, with one message on stderr; 2 a wrong command line; 75 stopped
by a signal after saving (continue with --resume); 76 ranks have waited in vain for others.
"""

from __future__ import annotations

import argparse
import difflib
import importlib
import io
import json
import os
import sys
import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import mpidl
from mpidl.cli.command import Command, describe_command
from mpidl.cli.completion import SHELLS, write_completion
from mpidl.cli.duties import perform
from mpidl.comm import launcher
from mpidl.comm.context import hold_environment
from mpidl.errors import MpidlError, nearest, wrap
from mpidl.log import highlight_error, logger, print_traceback

if TYPE_CHECKING:
    from mpidl.comm.context import Context

HEAD_START = 2.0  # seconds in which rank 0 prints its message, before others may end the job
BROKEN_PIPE = 141  # exit status, as of a process that SIGPIPE has ended
COMMANDS = {  # name -> help; `mpidl/cli/NAME.py` has the command
    "shard": "make a sharded data set from raw files",
    "index": "make a data set of HDF5 or NetCDF files in place, without a copy",
    "look": "what data hold: fields, values, class balance, NaN; a picture of samples",
    "init": "write a commented TOML file for a data set",
    "check": "verify that a job is exact: against PyTorch, one rank, resume and reload",
    "submit": "submit a run or a Python script to the batch system",
    "jobs": "what became of submitted jobs",
    "train": "train a model from a TOML file",
    "why": "say why a job failed, ended or hangs",
    "runs": "compare runs: the best result of each, and the settings that differ",
    "top": "watch a run: step, loss, speed, time left, and what each rank does",
    "report": "one page on a run: curves, time, exchange, data, and what to change",
    "compare": "compare strategies on the same data",
    "evaluate": "loss and metrics of a checkpoint",
    "predict": "predictions for new data",
    "generate": "texts from a language model",
    "serve": "a server of trained models",
    "query": "outputs of a running server for the samples of a file",
    "quantize": "a smaller, faster model for prediction (int8, 16 bits, pruning)",
    "export": "a trained model for other programs: ONNX, or its parameters as safetensors",
    "seal": "encrypt data sets, checkpoints or files for recipients",
    "unseal": "decrypt sealed files, or check them",
    "rewrap": "change who can open sealed files",
    "sign": "sign a data set, a checkpoint or an exported model",
    "verify": "verify the signature of a data set, a checkpoint or a model",
    "audit": "verify, show, trace or export the audit log",
    "bundle": "a signed statement of how a model came to be",
    "reproduce": "train a model again as its bundle says, and compare bits",
    "summary": "layers, parameters, FLOPs and memory of a model",
    "plan": "predicted step time and efficiency at up to thousands of ranks",
    "tune": "measure this machine for the automatic choice of algorithms (run it under mpirun)",
    "bench": "measure collectives, the network (both under mpirun) or a server",
    "doctor": "check this machine, or a whole cluster; print remedies",
    "stage-env": "the Python environment on each node's own disk, for fast starts "
    "(run it under mpirun)",
    "keys": "keys and certificates of people, services, nodes and jobs",
    "policy": "who may do what: explain a decision, sign the policy",
}
# Commands that divide their work among ranks, and so warn if a job runs them without a launcher
PARALLEL_COMMANDS = frozenset(
    {"train", "check", "compare", "reproduce", "evaluate", "predict", "shard", "index", "tune"}
)


def load_command(name: str) -> type[Command]:
    """The command `stage-env`: `StageEnvCommand` in `mpidl/cli/stage_env.py`."""
    module = importlib.import_module(f"mpidl.cli.{name.replace('-', '_')}")
    found: type[Command] = getattr(module, f"{name.title().replace('-', '')}Command")
    return found


class _PrintCompletion(argparse.Action):
    """Prints the completion script and exits."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: Any, values: Any, option: Any = None
    ) -> None:
        """Called by argparse where the option stands."""
        print(write_completion(COMMANDS, load_command, values))
        parser.exit()


class _Parser(argparse.ArgumentParser):
    """Prints errors on rank 0 only: the launcher's environment tells the rank before MPI starts."""

    def __init__(self, *args: Any, command: str = "", **options: Any) -> None:
        super().__init__(*args, **options)
        self._command = command

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """As argparse does; a command is imported when it is the one to run."""
        if not self._command:
            return super().parse_known_args(args, namespace)
        if {"-h", "--help"} & set(args):
            from mpidl.cli.examples import HelpFormatter, write_examples

            self.epilog, self.formatter_class = write_examples(self._command), HelpFormatter
        kind, self._command = load_command(self._command), ""
        self.description = describe_command(kind)
        kind.add_arguments(self)
        if kind.STARTS_PROGRAMS and "--" in args:
            self.set_defaults(passed=tuple(args[args.index("--") + 1 :]))
            args = args[: args.index("--")]
        found, rest = super().parse_known_args(args, namespace)
        special = kind.explain_unknown(found) if rest else ""
        if unknown := [word.partition("=")[0] for word in rest if word.startswith("--")]:
            meant = _nearest_option(unknown[0], () if special else self._option_string_actions)
            hint = special or (meant and f"did you mean {meant}?")
            self.error(f"there is no option {unknown[0]}{hint and f'; {hint}'}")
        if special:
            self.error(f"unknown arguments {' '.join(rest)}; {special}")
        return found, rest

    def error(self, message: str) -> NoReturn:
        if launcher.rank() == 0:
            self.print_usage(sys.stderr)
            self.exit(2, highlight_error(f"{self.prog}: error: {message}\n"))
        time.sleep(HEAD_START)
        sys.exit(2)

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """As argparse does, with the nearest valid choice."""
        if action.choices is not None and value not in action.choices:
            raise argparse.ArgumentError(
                action,
                f"invalid choice: {value!r}: {nearest(str(value), map(str, action.choices))}",
            )


class _Later:
    """The parser of a command, made when it is the one to run: all take a tenth of a start."""

    def __init__(self, **options: Any) -> None:
        self._options = options

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """As argparse does."""
        return _Parser(**self._options).parse_known_args(args, namespace)


def _nearest_option(word: str, known: Collection[str]) -> str:
    """The option that is meant by a misspelt one, or the setting of a run; maybe none."""
    if "--set" in known:
        from mpidl.config.load import Config

        key = word.lstrip("-").replace("-", "_")
        for section, kind in Config.keys().items():
            if key in kind.keys():
                return f"--set {section}.{key}=VALUE"
    close = difflib.get_close_matches(word, known, 3)
    swapped = [one for one in close if sorted(one) == sorted(word)]  # of letters, the usual slip
    return next(iter(swapped or close), "")


def make_parser() -> argparse.ArgumentParser:
    """The parser with all commands."""
    parser = _Parser(prog="mpidl", description=mpidl.__doc__)
    parser.add_argument("--version", action="version", version=f"mpidl {mpidl.__version__}")
    parser.add_argument(
        "--completion",
        choices=SHELLS,
        action=_PrintCompletion,
        help='completion for a shell, as in: eval "$(mpidl --completion bash)"',
    )
    later: Any = _Later
    commands = parser.add_subparsers(
        dest="command_name", required=True, metavar="COMMAND", parser_class=later
    )
    for name, text in COMMANDS.items():
        commands.add_parser(name, help=text, command=name)
    return parser


def parse(argv: Sequence[str] | None = None) -> tuple[str, Command]:
    """A command by its name, such as "train" or "keys issue", with its options.

    Raises:
        ConfigError: An option is beyond its limits.
    """
    given = make_parser().parse_args(argv)
    name = given.command_name
    if load_command(name).ACTIONS:
        name += f" {given.action}"
    try:
        return name, given.command_class.take(vars(given))
    except MpidlError as error:
        raise error.replace(agreed=True) from None  # all ranks have one command line


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command.

    Args:
        argv: Its command line (default: of this process).

    Returns:
        The exit status.
    """
    name = ""
    if isinstance(sys.stdout, io.TextIOWrapper):  # names in data may have letters that it lacks
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        name, command = parse(argv)
        hold_environment()
        launcher.set_parallel(name in PARALLEL_COMMANDS)
        result = perform(name, command)
    except MpidlError as error:
        return _fail(error)
    except BrokenPipeError:  # as of `mpidl look DATA | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return BROKEN_PIPE
    except (OSError, MemoryError) as error:
        return _fail(wrap(error, f"running mpidl {name}"))
    except KeyboardInterrupt:
        return 130
    except Exception as error:
        print_traceback(error)
        if (context := _ranks()) is not None:
            context.abort(1)
        return 1
    if result is None:
        return 0
    status = int(result.pop("status", 0))
    context = _ranks()
    if command.json and (launcher.rank() == 0 if context is None else context.is_root):
        sys.stderr.flush()
        print(json.dumps(result), flush=True)
    if status:
        _wait_for_root()
    return status


def _ranks() -> Context | None:
    """The ranks of this process, if it has any: what takes none does not wait for NumPy."""
    module = sys.modules.get("mpidl.comm.context")
    return None if module is None else module.current()


def _wait_for_root() -> None:
    """Let rank 0 print its message: a launcher kills all ranks when the first one fails."""
    context = _ranks()
    if context is not None:
        context.barrier()


def _fail(error: MpidlError) -> int:
    """Print one message, and end the ranks.

    An error that all ranks know of ends each of them in order; any other one aborts the job.
    """
    context = _ranks()
    if context is None:
        # Without MPI the ranks cannot compare errors. If rank 0 fails too, mpirun ends the others
        # while they wait.
        if launcher.rank():
            time.sleep(HEAD_START)
        if not (launcher.rank() and error.agreed):
            logger.error(str(error))
        return 1
    from mpidl.comm.same_error import all_fail_with

    if context.size == 1 or error.agreed or all_fail_with(str(error), context):
        if context.is_root:
            logger.error(str(error))
        _wait_for_root()
        return 1
    logger.error(str(error), rank=context.rank)
    context.abort(1)
