"""Checkpoints from which a PyTorch loop resumes exactly after a crash or a time limit."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import torch

from mpidl import checkpoint as ckpt
from mpidl import distributed as dist
from mpidl.checkpoint import loops
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.comm import context as job
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError
from mpidl.fleet.stopping import stops
from mpidl.log import logger
from mpidl.nn.torch.snapshot import codec
from mpidl.torch.gradients.exchange import exchanges_of
from mpidl.torch.resume import exchanges, files, sources
from mpidl.torch.resume.contents import LoopContents
from mpidl.torch.resume.position import EpochPosition, Epochs
from mpidl.usercode import generators
from mpidl.usercode.generators import Generators
from mpidl.usercode.python_state import list_names

T = TypeVar("T")
GENERATORS, EXCHANGES, POSITION = "random generators", "gradient exchanges", "epoch position"


def _any_rank(requested: bool) -> bool:
    if not dist.is_initialized():
        return requested
    return bool(objects.largest(job.init().comm, requested))


stops.poll = _any_rank


def _warn_once(warned: set[str], text: str) -> None:
    if text not in warned and job.init().is_root:
        logger.warning(text)
    warned.add(text)


class State:
    """Modules, optimizers, schedulers and values of a loop, saved and restored together.

    A checkpoint holds:

    - the `state_dict` of each object, and the buffers and plain attributes of modules
    - accumulated gradients, and the state of gradient compressors and strategies
    - the global random generators of PyTorch, NumPy and `random`, and those in the given objects

    Each rank gets its own state back. If the number of ranks has changed, all ranks get the state
    of rank 0 (except for the random generators), and a warning lists the state that is lost.

    Checkpoints have checksums and are written atomically. The folder is locked at the first
    `commit`, or at the first optimizer step after `restore`; a second job that uses the folder
    fails at that point. The lock is released when this object is deleted or the process ends.

    Args:
        folder: Directory of the checkpoint files.
        keep: Number of files to keep; 0 keeps all.
        parts: Objects with `state_dict` and `load_state_dict`, data loaders, random generators and
            plain values. Each becomes an attribute of this object.

    Example:
        >>> import torch
        >>> from mpidl.torch import State
        >>> state = State("runs/mine", model=torch.nn.Linear(3, 1), epoch=0)
        >>> state.restore()  # loads the newest intact file, if there is one
        False
        >>> while state.epoch < 2:
        ...     state.epoch += 1  # after training for one epoch
        ...     path = state.commit()
        >>> state.epoch = 0
        >>> state.restore(), state.epoch
        (True, 2)
    """

    def __init__(self, folder: str | Path, *, keep: int = 3, **parts: Any) -> None:
        self._folder, self._keep = Path(folder), keep
        self._warn = partial(_warn_once, set())
        self._contents = LoopContents(parts, self._warn)
        self._epochs, self._unsaved = Epochs(self._warn), sources.Unsaved()
        self._commits = 0
        self._lock = lock = LoopLock()
        for name in self._contents.optimizers:
            parts[name].register_step_pre_hook(lambda *_: lock.before_step())
        for name, part in parts.items():
            setattr(self, name, part)

    @property
    def _context(self) -> Context:
        return job.init()

    def _generators(self) -> Generators:
        contents = self._contents
        values = {name: vars(self)[name] for name in contents.values}
        return sources.find(values | contents.parts | contents.loaders)

    def iterate(self, loader: Iterable[T]) -> Iterator[T]:
        """Yield the batches of one epoch, so that `commit` can save the position in the epoch.

        After `restore`, the first call loads and discards the batches before that position. Use
        it for the training loader only. Give the loader to `State` too if it has generators and
        does not come from `use_all_ranks`.

        To stop and resume within an epoch:

            for x, y in state.iterate(loader):
                train_step(x, y)
                if should_stop():
                    state.commit()
                    sys.exit(STOPPED)
        """
        return self._epochs.iterate(loader, self._generators)

    def commit(self, step: int | None = None) -> Path:
        """Write a checkpoint file and return its path. Collective.

        Args:
            step: Number in the name of the file; by default one more than the last.

        Raises:
            CheckpointError: On all ranks, if the file cannot be written or a value could not be
                restored from it.
            NumericsError: On all ranks, if parameters that should be identical differ.
            RunLockError: On all ranks, if another job is training in the folder.
        """
        context = self._context
        self._lock.before_save(self._folder, context)
        active = exchanges_of(self._contents.parameters())
        with context.fail_together("comparing the replicas"):  # an exchange may span fewer ranks
            for exchange in active:
                exchange.refresh()
                exchange.check_consistency()
        with context.fail_together("saving the state of the loop"):
            entries = self._contents.capture(vars(self))
            by_path = self._generators()
            position = self._epochs.current or self._epochs.restored
            trees = {
                GENERATORS: generators.capture(by_path),
                EXCHANGES: exchanges.capture(active),
                POSITION: position and vars(position),
            }
            entries |= {name: codec.encode_parts(tree, name) for name, tree in trees.items()}
            self._warn_of_omissions(by_path)
        self._commits = step = self._commits + 1 if step is None else step
        path = ckpt.checkpoint_path(self._folder, step)
        files.write(path, step, entries, self._keep, context)
        return path

    def _warn_of_omissions(self, by_path: Generators) -> None:
        contents = self._contents
        if names := self._unsaved.advanced(by_path):
            self._warn(
                f"the loop draws random numbers from {list_names(names)}, which State does not "
                f"save. To resume exactly, pass it: State(..., {names[0]}={names[0]})"
            )
        loaders = contents.loaders | sources.registered_loaders()
        if names := [n for n, it in loaders.items() if getattr(it, "persistent_workers", False)]:
            self._warn(
                f"State cannot save the random generators of the workers of "
                f"{list_names(names)}. To resume exactly, set persistent_workers=False"
            )
        in_epoch = any(getattr(loader, "in_epoch", False) for loader in loaders.values())
        if in_epoch and self._epochs.current is None:
            self._warn(
                "State is committed within an epoch, and does not save the position of the loader. "
                "To resume at the next batch, write: for batch in state.iterate(loader)"
            )
        given = contents.parts | contents.loaders | contents.values
        if names := [name for name in vars(self) if name not in given and name[0] != "_"]:
            self._warn(
                f"State does not save its attribute {list_names(names)}. To save it, pass an "
                f"initial value: State(..., {names[0]}=None)"
            )

    def restore(self) -> bool:
        """Load the newest intact checkpoint, and return whether one exists. Collective.

        Raises:
            CheckpointError: On all ranks, if the file belongs to another program.
        """
        context, folder = self._context, self._folder
        loops.require_permission("train", context)
        self._lock.before_restore(folder, context, will_save=True)
        exists = context.on_root(
            lambda: folder.is_dir() and bool(ckpt.list_checkpoints(folder)),
            f"looking into {folder}",
            bool,
        )
        if exists:
            self._load_newest()
        self._unsaved.advanced(self._generators())
        return bool(exists)

    def _load_newest(self) -> None:
        context = self._context
        path, snapshot = loops.load_for_loop(self._folder, context, is_file=False)
        if ckpt.TORCH not in snapshot.meta.own:
            raise CheckpointError(
                "was not written by a loop with mpidl.torch.State",
                file=path,
                remedy="choose another folder",
                agreed=True,
            )
        first, local = files.fetch(snapshot, context)
        if files.is_version_1(first):
            with context.fail_together(f"reading {path}"):
                self._load_version_1(first, local if snapshot.meta.ranks == context.size else first)
            exchanges.restart(exchanges_of(self._contents.parameters()))
        else:
            self._load(first, local, path, snapshot.meta.ranks)
        self._commits = snapshot.meta.step

    def _load_version_1(self, first: files.Arrays, local: files.Arrays) -> None:
        trees = files.read_version_1(first)
        self._contents.check_names(trees, str(self._folder))
        for name, part in self._contents.parts.items():
            part.load_state_dict(files.with_counters(trees[name], part.state_dict()))
        for name in self._contents.values:
            setattr(self, name, files.with_counters(trees[name], getattr(self, name)))
        torch.set_rng_state(torch.from_numpy(local["random"]))

    def _load(self, first: files.Arrays, local: files.Arrays, path: Path, ranks: int) -> None:
        context, activity = self._context, f"reading {path}"
        same_ranks = ranks == context.size
        shared = self._shared_generators() if ranks < context.size else set()
        with context.fail_together(activity):
            stored = files.read(first, local, path)
            entries = stored.local if same_ranks and stored.local else stored.first
            self._contents.check_names(entries, str(path))
            self._contents.restore(entries, vars(self), same_ranks=same_ranks)
        active = exchanges_of(self._contents.parameters())
        exchanges.restart(active)
        with context.fail_together(activity):
            saved = codec.decode_parts(entries[EXCHANGES], EXCHANGES)
            if unused := exchanges.load(active, saved, same_ranks=same_ranks):
                self._warn(
                    f"did not restore {list_names(unused)} of the gradient exchange. To resume "
                    "exactly, keep its settings and the number of ranks, and set it up before "
                    "restore()"
                )
            self._load_randomness(stored, shared)
        differing = [n for n in stored.differing if n not in (GENERATORS, EXCHANGES, POSITION)]
        if not same_ranks:
            lost = (
                f"; all ranks continue with rank 0's {list_names(differing)}" if differing else ""
            )
            self._warn(
                f"{path} was written by {ranks} ranks and is restored on {context.size}, so the "
                f"loop draws other random numbers than it would have{lost}"
            )

    def _shared_generators(self) -> set[str]:
        """Return the paths of the generators that are in the same state as on rank 0."""
        digests = {
            path: generators.fingerprint(generator)
            for path, generator in self._generators().items()
        }
        first = self._context.bcast_object(digests, dict[str, bytes])
        return {path for path, digest in digests.items() if first.get(path) == digest}

    def _load_randomness(self, stored: files.Stored, shared: set[str]) -> None:
        def for_this_rank(states: dict[str, Any]) -> dict[str, Any]:
            if stored.local is not None:
                return states
            return sources.states_for_new_rank(states, shared, self._context.rank)

        entries = stored.local or stored.first
        states = for_this_rank(codec.decode_parts(entries[GENERATORS], GENERATORS))
        if missing := sources.load(self._generators(), states):
            self._warn(
                f"did not restore the random generators {list_names(missing)}, which only the "
                "file or only this program has. To resume exactly, create them before "
                "restore()"
            )
        position = codec.decode_parts(entries[POSITION], POSITION)
        self._epochs.restored = position and EpochPosition(
            position["batches"], position["length"], for_this_rank(position["start"])
        )
