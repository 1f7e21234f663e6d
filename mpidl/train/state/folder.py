"""The output folder of a run when it begins, from scratch or from a checkpoint."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.checkpoint.file import frozen
from mpidl.checkpoint.lock.file import verify_lock
from mpidl.checkpoint.stores.node_memory import NodeStore
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.load import WRITER
from mpidl.errors import ConfigError
from mpidl.files import write_file
from mpidl.messages import MessageText, Option, SettingName
from mpidl.own.copies import write_copies
from mpidl.train.observers.metrics import METRICS


def begin_run(
    config: Config, context: Context, prepare: Callable[[], None], best: str, samples: int
) -> None:
    """Write config.json: states in memory from before it belong to another course. Collective.

    Args:
        prepare: Called before, on rank 0.
        best: The metric that chooses the best checkpoint.
        samples: Length of the training data, which `mpidl top` cannot ask a custom dataset for.
    """
    output = Path(config.train.output)
    former = NodeStore(output, context, config.checkpoint.local)

    def begin() -> None:
        verify_lock(output / "config.json")  # loading weights or a checkpoint can take long
        prepare()
        about: dict[str, str | int] = {"version": mpidl.__version__, "best": best}
        about |= {"samples": samples} if "train" in config.data.custom_splits else {}
        tree = config.to_tree() | {WRITER: about}
        text = msgspec.json.format(msgspec.json.encode(tree), indent=2)
        write_file(output / "config.json", text + b"\n")
        _keep_code(config, output / "code")

    context.on_root(begin, f"preparing {output}")
    former.clear()


def _keep_code(config: Config, folder: Path) -> None:
    """Copy the files with code of the user's own: checkpoints only name them."""
    for code in config.list_code():
        write_copies(code, folder)


def prepare_folder(output: Path, overwrite: bool) -> None:
    """Make the output folder ready for a new run. On one rank.

    Args:
        overwrite: Delete what an earlier run has left there.

    Raises:
        ConfigError: It has checkpoints of an earlier run.
    """
    folder = output / "checkpoints"
    existing = ckpt.list_checkpoints(folder)
    for pattern in (ckpt.BEST, "*.superseded*", "*.bad*"):
        existing += sorted(folder.glob(pattern))
    if existing and not overwrite:
        newest = ckpt.step_in_name(existing[0]) >= 0
        resume = Option("--resume") if newest else Option("--resume-from", str(existing[0]))
        raise ConfigError(
            "holds the checkpoints of an earlier run",
            file=output,
            remedy=MessageText(
                "resume it with ",
                resume,
                ", delete them with ",
                Option("--overwrite"),
                ", or choose another ",
                SettingName("train.output"),
            ),
        )
    patterns = ("*.partial", "*.h5.sig", frozen.PATTERN, ckpt.RESTARTS)
    old = (path for pattern in patterns for path in folder.glob(pattern))
    for path in (*existing, *old, output / METRICS):
        path.unlink(missing_ok=True)
    if existing:  # a new run, also for the trackers
        shutil.rmtree(output / "trackers", ignore_errors=True)
    if overwrite:
        ckpt.forget_attempts(folder)
    for path in (output / "tensorboard").glob("events.*"):
        path.unlink()
    folder.mkdir(parents=True, exist_ok=True)
