"""What a loop of PyTorch goes on from after a crash or a time limit: files of mpidl's format."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.checkpoint.snapshot.snapshot import ArrayPiece, distribute_pieces
from mpidl.comm import context as job
from mpidl.comm.context import Context
from mpidl.data.admission import Admission
from mpidl.distributed import values as plain
from mpidl.errors import CheckpointError, notice
from mpidl.optim import RunState
from mpidl.security.section import site_security
from mpidl.torch.values import join_tensors, split_tensors

TREE = ckpt.TORCH  # the values, and where their tensors are


class State:
    """Modules, optimizers, schedulers and values of a loop, saved and restored together.

        state = State("runs/mine", model=model, optimizer=optimizer, epoch=0)
        state.restore()  # the newest intact file; nothing where there is none
        while state.epoch < 10:
            ...
            state.epoch += 1
            state.commit()

    A file is complete, with checksums, or it is not there. Rank 0's values are saved, and reach all
    ranks; random numbers are those of each rank.

    The folder is locked from the first optimizer step after `restore`, or from the first `commit`,
    until this object is deleted or the process ends. A second job stops at that point.

    Args:
        folder: Where the files are.
        keep: How many of the newest ones stay; 0: all.
        parts: What has `state_dict` and `load_state_dict`; anything else is a value, which is an
            attribute of this object.
    """

    def __init__(self, folder: str | Path, *, keep: int = 3, **parts: Any) -> None:
        self._folder, self._keep = Path(folder), keep
        self._parts = {name: one for name, one in parts.items() if hasattr(one, "load_state_dict")}
        self._values = [name for name in parts if name not in self._parts]
        self._commits = 0
        self._lock = lock = LoopLock()
        for part in self._parts.values():
            if isinstance(part, torch.optim.Optimizer) and hasattr(
                part, "_optimizer_step_pre_hooks"
            ):
                part.register_step_pre_hook(lambda *_: lock.before_step())
        for name, one in parts.items():
            setattr(self, name, one)

    @property
    def _context(self) -> Context:
        return job.init()

    def commit(self, step: int | None = None) -> Path:
        """Write a file. Collective.

        Args:
            step: For its name; None: one more than the last one.

        Returns:
            The file.

        Raises:
            CheckpointError: It could not be written, or a value is of no kind that can be; on all
                ranks.
            RunLockError: Another job is training in the folder; on all ranks.
        """
        context = self._context
        self._lock.before_save(self._folder, context)
        self._commits = step = self._commits + 1 if step is None else step
        arrays: list[NDArray[Any]] = []
        state = RunState()
        with context.fail_together("saving the state of the loop"):
            if context.is_root:
                tree = {name: one.state_dict() for name, one in self._parts.items()}
                tree |= {name: getattr(self, name) for name in self._values}
                encoded = _encode(split_tensors(tree, arrays))
                state.own[TREE] = np.frombuffer(encoded, np.uint8)
                state.own |= {f"{TREE}.{index}": one for index, one in enumerate(arrays)}
            state.own["random"] = torch.get_rng_state().numpy()
        return self._write(state, step)

    def _write(self, state: RunState, step: int) -> Path:
        context = self._context
        meta = ckpt.Meta(
            version=ckpt.VERSION,
            step=step,
            epoch=0,
            epoch_step=0,
            config={"data": {"train": ""}},  # of no use without mpidl's models
            inputs={},
            parameters={},
            metrics={},
            best_score=None,
        )
        path = ckpt.checkpoint_path(self._folder, step)

        def finish() -> None:
            if self._keep:
                ckpt.retain(path, keep=self._keep)

        selected = ckpt.select(meta, {}, state, context)
        seal_for = site_security(context).seal_for
        ckpt.begin_writing(path, selected, context, finish, seal_for=seal_for).finish()
        return path

    def restore(self) -> bool:
        """Go on from the newest intact file. Collective.

        Returns:
            Whether there was one.

        Raises:
            CheckpointError: It belongs to another program; on all ranks.
        """
        context, folder = self._context, self._folder
        self._lock.before_restore(folder, context, will_save=True)
        found = context.on_root(
            lambda: folder.is_dir() and bool(ckpt.list_checkpoints(folder)),
            f"looking into {folder}",
            bool,
        )
        if not found:
            return False
        path, held = ckpt.load_newest(folder, context, self._say, Admission.of_site().file)
        own = held.meta.own
        if TREE not in own:
            raise CheckpointError(
                "was not written by a loop with mpidl.torch.State",
                file=path,
                remedy="choose another folder",
                agreed=True,
            )
        fits = held.meta.ranks == context.size  # each rank has random numbers of its own there
        arrays, wanted = {}, []
        for name, one in own.items():
            rank = context.rank if name == "random" and fits else 0
            arrays[name] = np.empty(one.shapes[rank] or (), one.dtype)
            start, _ = one.span(rank)
            wanted.append(ArrayPiece(f"{ckpt.OWN}{name}", start, arrays[name].reshape(-1)))
        distribute_pieces([held], wanted, context)
        with context.fail_together(f"reading {path}"):
            self._load(arrays, str(path))
        self._commits = held.meta.step
        return True

    def _say(self, text: str) -> None:
        if self._context.is_root:
            notice(text)

    def _load(self, arrays: dict[str, NDArray[Any]], file: str) -> None:
        tensors = [arrays[f"{TREE}.{index}"] for index in range(len(arrays) - 2)]
        tree = join_tensors(plain.decode(arrays[TREE].tobytes()), tensors)
        if set(tree) != {*self._parts, *self._values}:
            raise CheckpointError(
                f"holds {', '.join(tree)}, not {', '.join([*self._parts, *self._values])}",
                file=file,
                remedy="give State the same names, or another folder",
            )
        for name, one in self._parts.items():
            one.load_state_dict(tree[name])
        for name in self._values:
            setattr(self, name, tree[name])
        torch.set_rng_state(torch.from_numpy(arrays["random"]))


def _encode(tree: Any) -> bytes:
    try:
        return plain.encode(tree)
    except (TypeError, ValueError, RecursionError) as error:
        raise CheckpointError(
            f"the state of the loop cannot be saved: {error}",
            remedy="give State numbers, texts, tensors, lists and dictionaries of them, and "
            "objects with state_dict",
        ) from error
