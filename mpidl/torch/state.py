"""Checkpoints from which a PyTorch loop resumes exactly after a crash or a time limit."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch.optim import Optimizer

from mpidl import checkpoint as ckpt
from mpidl import distributed as dist
from mpidl.accelerator.checksums import HostChecksums
from mpidl.accelerator.gpus import current_gpu
from mpidl.checkpoint import loops
from mpidl.checkpoint.file.format import NAN_FILE
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.checkpoint.snapshot.pieces import Snapshot
from mpidl.comm import context as job
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.errors import STOPPED, CheckpointError, ConfigError
from mpidl.files.outages import (
    declare_job,
)
from mpidl.fleet.stopping import stops
from mpidl.launch import note_checkpoint, note_resume, note_stop
from mpidl.launch.observer import observed_step
from mpidl.log import logger
from mpidl.messages import list_names
from mpidl.nn.torch.snapshot import codec
from mpidl.torch.gradients.exchange import exchanges_of
from mpidl.torch.resume import exchanges, files, sources
from mpidl.torch.resume.contents import LoopContents
from mpidl.torch.resume.edits import OptimizerEdits
from mpidl.torch.resume.group import gloo_context, is_first_rank, loop_context
from mpidl.torch.resume.loaders import LoaderStates
from mpidl.torch.resume.loop import LoopAction, ResumableLoop
from mpidl.torch.resume.position import EpochPosition, Epochs, SizedIterator
from mpidl.torch.resume.variables import LoopVariables
from mpidl.torch.resume.verification import LoopVerification, NanWatch, saving_with_fingerprint
from mpidl.torch.resume.writer import CommitWriter, fits_safely, join_commits
from mpidl.usercode import generators
from mpidl.usercode.generators import Generators

T = TypeVar("T")
GENERATORS, EXCHANGES, POSITION = "random generators", "gradient exchanges", "epoch position"
LOADERS, LOOP, SHARDS = "data loaders", "loop progress", "sharded tensors"
FINGERPRINT = "state fingerprint"
OPTIMIZER_VALUES = "optimizer values"
_PER_RANK = GENERATORS, EXCHANGES, POSITION, LOADERS, LOOP, SHARDS, FINGERPRINT


def _any_rank(requested: bool) -> bool:
    context = gloo_context() or (job.init() if dist.is_initialized() else None)
    return requested if context is None else bool(objects.largest(context.comm, requested))


stops.poll = _any_rank


def _warn_once(warned: set[str], text: str) -> None:
    if text not in warned and is_first_rank():
        logger.warning(text)
    warned.add(text)


def _decode(entries: files.Entries, name: str) -> Any:
    """Return the value of an entry, or None if the file is of a version that lacks it."""
    if name not in entries:
        return None
    return codec.decode_parts(entries[name], name, device=current_gpu())


def _conclude_commit(path: Path, number: int, keep: int, step: int) -> None:
    if path.name != NAN_FILE:
        loops.prune_loop_folder(path, number, keep)
        note_checkpoint(path, step)


class State:
    """Modules, optimizers, schedulers and values of a loop, saved and restored together.

    A checkpoint holds:

    - the `state_dict` of each object, and the buffers and plain attributes of modules
    - accumulated gradients, and the state of gradient compressors and strategies
    - the shards of FSDP2, and the state of the loaders of `use_all_ranks` and `resumable`
    - the global random generators of PyTorch, NumPy and `random`, and those in the given objects

    `loop` restores, commits and stops a script. Without it, call `restore` and `commit`; signals
    are then left as they are.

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
        self._writer = CommitWriter()
        declare_job(self._writer, lambda: stops.requested)
        self._warn = partial(_warn_once, set())
        self._contents = LoopContents(parts, self._warn)
        self._epochs, self._unsaved = Epochs(self._warn), sources.Unsaved()
        self._loaders = LoaderStates(self._warn)
        self._loop: ResumableLoop | None = None
        self._saved_loop: dict[str, Any] | None = None
        self._has_checkpoint: bool | None = None  # None before `restore`
        self._commits = 0
        self._is_periodic = False  # whether `commit` may write in the background
        self._stop_path: Path | None = None  # the checkpoint with which `loop` has stopped
        self._verification = LoopVerification(self._contents.parameters)
        self._nan_watch = NanWatch(self._contents.named_parameters())
        self._lock = lock = LoopLock()
        optimizers = {name: parts[name] for name in self._contents.optimizers}
        self._edits = OptimizerEdits(optimizers, self._warn)
        for optimizer in optimizers.values():
            optimizer.register_step_pre_hook(lambda *_: lock.before_step())
        for name, part in parts.items():
            setattr(self, name, part)

    @property
    def _context(self) -> Context:
        return loop_context()

    def _generators(self) -> Generators:
        contents = self._contents
        values = {name: vars(self)[name] for name in contents.values}
        return sources.find(values | contents.parts | contents.loaders)

    def loop(
        self,
        items: Iterable[T],
        *,
        variables: Callable[[], Any] | None = None,
        every_minutes: float = 10,
        every_steps: int = 0,
        after: float | None = None,
    ) -> Iterator[T]:
        """Restore the state, and yield the epochs or steps that are not finished. Collective.

        Commits are written periodically, in the background, and after the last item. From this
        call on, SIGUSR1, SIGTERM and Ctrl-C make all ranks commit and exit with the status
        `STOPPED`. Both happen between two items, or between two batches of `iterate` if an
        optimizer has just stepped.

            for epoch in state.loop(range(epochs), variables=lambda: best_loss):
                for x, y in state.iterate(loader):
                    train_step(x, y)

        Args:
            items: The range of the outermost loop, or another iterable that is the same in
                every run.
            variables: A lambda that lists further local variables, global variables and attributes
                to save. They are assigned their saved values.
            every_minutes: Interval between commits; 0 for none.
            every_steps: Interval between commits in optimizer steps; 0 for none.
            after: Also stop this many seconds after the program started.

        Raises:
            ConfigError: This State has had a loop before.
        """
        if self._loop is not None:
            remedy = "use state.iterate for the batches, and another State for a later loop"
            raise ConfigError("a State can have only one loop", where="State.loop", remedy=remedy)
        stops.listen(after)
        has_optimizer = any(isinstance(p, Optimizer) for p in self._contents.parts.values())
        loop = ResumableLoop(
            self._variables(variables), every_minutes, every_steps, has_optimizer=has_optimizer
        )
        loops.check_folder_identity(self._folder, self._context, will_train=True)
        if self._has_checkpoint is None:
            self.restore()
        if self._saved_loop is not None:
            loop.restore(self._saved_loop)
            note_resume(loop.steps)
            if self._context.is_root:
                logger.notice(f"resuming from {self._folder} after step {loop.steps}")
        elif self._has_checkpoint:
            self._warn("the checkpoint was written without state.loop, so no item is skipped")
        items, self._loop = loop.remaining(items), loop
        return SizedIterator(self._run(loop, items), items)

    def _run(self, loop: ResumableLoop, items: Iterable[T]) -> Iterator[T]:
        try:
            yield from loop.run(items, self._after_item)
        finally:
            # After `break` or an exception, Python would ignore an error that is raised here.
            self._writer.join()
            if self._writer.error is not None:
                self._warn(str(self._writer.error))

    def _variables(self, naming: Callable[[], Any] | None) -> LoopVariables:
        variables = LoopVariables(naming)
        for name, value in variables.capture().items():
            if not codec.can_encode(value):
                self._warn(
                    f"{name} holds an object that State cannot save, so commit() will fail. List "
                    "its attributes instead, or pass it to State if it has state_dict()"
                )
        return variables

    def _after_item(self, is_last: bool) -> None:
        self._epochs.restored = None
        if is_last:
            self.commit()
        else:
            self._commit_if_due()

    def _commit_if_due(self) -> None:
        if self._loop is None or (self._loop.is_in_item and self._loop.iterations != 1):
            return
        # A commit begins by raising the error of the previous one.
        action = self._loop.agree(self._context, is_due=self._writer.error is not None)
        if action == LoopAction.COMMIT:
            # A subclass that extends `commit` may use the file at once.
            self._is_periodic = type(self).commit is State.commit
            try:
                self.commit()
            finally:
                self._is_periodic = False
        elif action == LoopAction.STOP:
            path = self.commit()
            if self._context.is_root:
                logger.notice(f"stopped and saved {path}; run the script again to resume")
            stops.agreed, self._stop_path = True, path
            note_stop()
            raise SystemExit(STOPPED)

    def iterate(
        self, loader: Iterable[T], *, variables: Callable[[], Any] | None = None
    ) -> Iterator[T]:
        """Yield the batches of one epoch, so that a commit can save the position in the epoch.

        After a restore, the first call continues at that position. A loader of `use_all_ranks` or
        `resumable` continues at once, also within `tqdm`, as does an unwrapped loader whose
        `state_dict` changes between batches. Other iterables load and discard the earlier batches;
        give them to `State` too if they have generators. Use this method for the training loader
        only. The result has the loader's length.

        Args:
            variables: As for `loop`, the variables that belong to the epoch, such as sums.
        """
        pairs = self._enumerate(loader, self._variables(variables))
        return SizedIterator((batch for _, batch in pairs), loader)

    def enumerate(
        self, loader: Iterable[T], start: int = 0, *, variables: Callable[[], Any] | None = None
    ) -> Iterator[tuple[int, T]]:
        """Yield (index, batch) as `iterate` yields batches. The index continues after a restore."""
        pairs = self._enumerate(loader, self._variables(variables))
        return SizedIterator(((start + index, batch) for index, batch in pairs), loader)

    def _enumerate(self, loader: Iterable[T], variables: LoopVariables) -> Iterator[tuple[int, T]]:
        loop = self._loop if self._loop is not None and self._loop.is_in_item else None
        if loop is not None:
            loop.iterations += 1
            if self._epochs.restored is not None and self._saved_loop is not None:
                # The start of the epoch has run twice, and may have stepped a scheduler.
                self._load_newest()
                loop.restore(self._saved_loop)
        between = self._commit_if_due if loop is not None else lambda: None
        yield from self._epochs.iterate(loader, self._generators, variables, between)

    def commit(self, step: int | None = None) -> Path:
        """Write a checkpoint file and return its path. Collective.

        Weights that have become NaN are written to "nan.h5", which `restore` ignores.

        Args:
            step: Number in the name of the file; by default one more than the last.

        Raises:
            CheckpointError: On all ranks, if the file cannot be written or a value could not be
                restored from it.
            NumericsError: On all ranks, if parameters that should be identical differ.
            RunLockError: On all ranks, if another job is training in the folder.
        """
        context, loop = self._context, self._loop
        if self._stop_path is not None and isinstance(sys.exception(), SystemExit):
            return self._stop_path  # in a `finally` block, the position is no longer known
        self._require_position()
        self._writer.wait()
        number = self._commits + 1 if step is None else step
        self._lock.before_save(self._folder, number, context)
        with saving_with_fingerprint():
            snapshot = self._capture(number)
        path, keep = self._choose_file(number)
        self._commits = number
        finish = partial(_conclude_commit, path.absolute(), number, keep, observed_step())
        self._writer.write(path.absolute(), snapshot, context, finish, background=self._is_periodic)
        if loop is not None:
            loop.note_commit()
        return path

    def _choose_file(self, number: int) -> tuple[Path, int]:
        """Return the path of a commit, and the number of files to keep. Collective."""
        context = self._context
        has_nan, has_infinity = self._nan_watch.examine(self._contents.named_parameters())
        if objects.largest(context.comm, has_nan):
            if context.is_root:
                self._nan_watch.warn(f"they are saved as {self._folder / NAN_FILE}")
            return self._folder / NAN_FILE, 0
        # An infinite weight may be a mask, or may become NaN in the next step.
        spare = int(objects.largest(context.comm, has_infinity))
        return ckpt.checkpoint_path(self._folder, number), self._keep and self._keep + spare

    def _capture(self, number: int) -> Snapshot:
        """Return this rank's share of a checkpoint, as views of the live state. Collective."""
        context = self._context
        loop = self._loop
        checksums = HostChecksums()
        active = exchanges_of(self._contents.parameters())
        with context.fail_together("comparing the replicas"):  # an exchange may span fewer ranks
            for exchange in active:
                exchange.refresh()
                exchange.check_consistency()
        with context.fail_together("saving the state of the loop"):
            shards = self._contents.sharded_tensors()
            entries = self._contents.capture(vars(self), shards)
            by_path = self._generators()
            trees = {
                GENERATORS: generators.capture(by_path),
                EXCHANGES: exchanges.capture(active),
                POSITION: self._epochs.capture(),
                LOADERS: self._loaders.capture(self._contents.loaders.values()),
                LOOP: self._saved_loop if loop is None else loop.capture(),
                OPTIMIZER_VALUES: self._edits.original,
                FINGERPRINT: self._verification.capture(context.rank, checksums),
            }
            entries |= {name: codec.encode_parts(tree, name) for name, tree in trees.items()}
            self._warn_of_omissions(by_path)
        table, arrays = shards.gather(context)
        entries[SHARDS] = codec.encode_parts(table, SHARDS)
        return files.select_share(number, entries, arrays, context, checksums)

    def _require_position(self) -> None:
        """Raise if a restart from a commit at this point would repeat or skip a part of an item."""
        loop = self._loop
        if loop and loop.is_in_item and not (loop.iterations == 1 and self._epochs.current):
            raise ConfigError(
                "cannot commit in the body of state.loop, which a restart would run again",
                where="State.commit",
                remedy="remove the call; with every_steps=1, the loop commits after every item",
            )
        if loop and loop.is_left and (self._stop_path or sys.exception() is not None):
            raise ConfigError(
                "cannot commit after an exception in state.loop: a restart would skip the rest of "
                "the interrupted item",
                where="State.commit",
                remedy="move the call out of the except or finally block",
            )

    def _warn_of_omissions(self, by_path: Generators) -> None:
        contents = self._contents
        if names := self._unsaved.advanced(by_path):
            self._warn(
                f"the loop draws random numbers from {list_names(names)}, which State does not "
                f"save. To resume exactly, pass it: State(..., {names[0]}={names[0]})"
            )
        current = self._epochs.current
        loaders = contents.loaders | ({"the loader": current.loader} if current else {})
        self._loaders.warn_of_omissions(loaders, is_iterating=current is not None)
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
        join_commits()  # another State may be writing to this folder
        self._writer.wait()
        loops.require_permission("train", context)
        self._lock.before_restore(folder, context, will_save=True)
        exists = context.on_root(partial(loops.can_restore, folder), f"looking into {folder}", bool)
        if exists:
            self._load_newest()
        self._unsaved.advanced(self._generators())
        self._has_checkpoint = bool(exists)
        return self._has_checkpoint

    def _load_newest(self) -> None:
        context = self._context

        def must_read_twice(share: int, total: int) -> bool:
            return not fits_safely(share + total, context)  # `fetch` allocates up to the total

        path, snapshot = loops.load_for_loop(
            self._folder, context, is_file=False, streamed=must_read_twice
        )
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
            self._loaders.restore(None)
        else:
            self._load(first, local, path, snapshot)
        self._commits = snapshot.meta.step

    def _load_version_1(self, first: files.Arrays, local: files.Arrays) -> None:
        trees = files.read_version_1(first)
        self._contents.check_names(trees, str(self._folder))
        for name, part in self._contents.parts.items():
            part.load_state_dict(files.with_counters(trees[name], part.state_dict()))
        for name in self._contents.values:
            setattr(self, name, files.with_counters(trees[name], getattr(self, name)))
        torch.set_rng_state(torch.from_numpy(local["random"]))

    def _load(
        self, first: files.Arrays, local: files.Arrays, path: Path, snapshot: Snapshot
    ) -> None:
        context, activity, ranks = self._context, f"reading {path}", snapshot.meta.ranks
        same_ranks = ranks == context.size
        shared = self._shared_generators() if ranks < context.size else set()
        with context.fail_together(activity):
            stored = files.read(first, local, path)
            entries = stored.local if same_ranks and stored.local else stored.first
            self._contents.check_names(entries, str(path))
            shards, table = self._contents.sharded_tensors(), _decode(entries, SHARDS) or {}
        if objects.largest(context.comm, len(table)):
            shards.fetch(table, snapshot, context)
        with context.fail_together(activity):
            self._contents.restore(entries, vars(self), shards, same_ranks=same_ranks)
            self._edits.restore(_decode(entries, OPTIMIZER_VALUES))
            self._saved_loop = _decode(stored.local or entries, LOOP)
            if same_ranks or context.is_root:
                steps = self._saved_loop["steps"] if self._saved_loop else 0
                self._verification.expect(_decode(entries, FINGERPRINT), context.rank, steps)
            loaders = _decode(stored.local or entries, LOADERS)
            self._loaders.restore(loaders)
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
        differing = [n for n in stored.differing if n not in _PER_RANK]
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
        position = _decode(entries, POSITION)
        if position is not None:
            position = EpochPosition(**position | {"start": for_this_rank(position["start"])})
        self._epochs.restore(position, self._loaders.saved)
