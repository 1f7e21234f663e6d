"""Checkpoints from which a PyTorch loop resumes exactly after a crash or a time limit."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from operator import length_hint
from pathlib import Path
from types import FrameType
from typing import Any, TypeVar

import torch
from torch.optim import Optimizer

from mpidl import checkpoint as ckpt
from mpidl import distributed as dist
from mpidl.adapter.snapshot import codec
from mpidl.base.accelerator.checksums import HostChecksums
from mpidl.base.accelerator.gpus import current_gpu
from mpidl.base.environment import ACCEPT_RESTART
from mpidl.base.files.outages import declare_job
from mpidl.base.garbage import without_collection
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators
from mpidl.checkpoint import loops
from mpidl.checkpoint.file.format import NAN_FILE
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.checkpoint.snapshot.pieces import Snapshot
from mpidl.comm import context as job
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.data.loading.sampler import automatic_windows
from mpidl.errors import STOPPED, CheckpointError, ConfigError
from mpidl.fleet.stopping import stops
from mpidl.launch import note_checkpoint, note_resume, note_stop
from mpidl.launch.identity import is_script_changed
from mpidl.launch.observer import observed_step
from mpidl.launch.verify.history import FingerprintHistory
from mpidl.torch.gradients.exchange import exchanges_of
from mpidl.torch.resume import exchanges, files, frames, script, sources
from mpidl.torch.resume.contents import LoopContents, explain_unsavable
from mpidl.torch.resume.edits import OptimizerEdits, require_no_undone_edit
from mpidl.torch.resume.group import gloo_context, is_first_rank, loop_context
from mpidl.torch.resume.loaders import LoaderStates, reject_random_workers
from mpidl.torch.resume.loop import LoopAction, ResumableLoop
from mpidl.torch.resume.position import (
    EpochIteration,
    EpochPosition,
    Epochs,
    LoopIterator,
    SizedIterator,
)
from mpidl.torch.resume.variables import LoopVariables
from mpidl.torch.resume.verification import LoopVerification, NanWatch, saving_with_fingerprint
from mpidl.torch.resume.writer import CommitWriter, fits_safely, join_commits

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
      and in the script's variables
    - the variables that `loop` and `iterate` change, and attributes that are added to this object

    `loop` restores, commits and stops a script. Without it, call `restore` and `commit`; signals
    are then left as they are.

    Each rank gets its own state back. If the number of ranks has changed, those that existed
    before keep their random generators and variables. Other state comes from rank 0, and a warning
    lists the losses.

    Checkpoints have checksums and are written atomically. The folder is locked at the first
    `commit`, or at the first optimizer step after `restore`; a second job that uses the folder
    fails at that point. The lock is released when this object is deleted or the process ends.

    Args:
        folder: Directory of the checkpoint files.
        keep: Number of files to keep; 0 keeps all.
        ignore: Names of variables and attributes, such as "counter" or "model.cache", whose changes
            a restart may lose. Without it, changing state that cannot be saved is an error, and so
            is editing an integer attribute of a module between two jobs.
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

    def __init__(
        self, folder: str | Path, *, keep: int = 3, ignore: Collection[str] = (), **parts: Any
    ) -> None:
        for name in parts.keys() & {"variables", "every_minutes", "every_steps", "after"}:
            raise ConfigError(
                f"{name} is an argument of state.loop, and State would save it as a value",
                where="mpidl.torch.State",
                remedy=f"write state.loop(..., {name}=...), or give the value another name",
            )
        self._folder, self._keep = Path(folder), keep
        self._writer = CommitWriter()
        declare_job(self._writer, lambda: stops.requested)
        self._warn = partial(_warn_once, set())
        self._ignored = frozenset([ignore] if isinstance(ignore, str) else ignore)
        self._contents = LoopContents(parts, self._warn, self._ignored)
        self._contents.require_savable()
        reject_random_workers(self._contents.loaders, self._ignored)
        self._script = script.ScriptState(self._contents, self._ignored, self._warn)
        self._generator_states: Callable[[dict[str, Any]], dict[str, Any]] = dict  # for this rank
        self._saved_generators: dict[str, Any] = {}
        self._pauses = Counter[bool]()  # the chances to commit, by whether they were within an item
        self._needs_start = True  # whether the next item may commit between its batches
        self._lacks_progress = False  # the checkpoint has trained, but not in `loop`
        self._epochs, self._unsaved = Epochs(self._warn), sources.Unsaved()
        self._loaders = loaders = LoaderStates(self._warn)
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
        self._edits = OptimizerEdits(optimizers)
        undone: dict[str, Callable[[], bool]] = {}  # attributes; checked when training begins
        self._undone = undone
        for optimizer in optimizers.values():
            optimizer.register_step_pre_hook(lambda *_: require_no_undone_edit(undone))
            optimizer.register_step_pre_hook(lambda *_: lock.before_step())
            optimizer.register_step_pre_hook(lambda *_: loaders.require_no_skip())
        for name, part in parts.items():
            setattr(self, name, part)

    @property
    def _context(self) -> Context:
        return loop_context()

    def _generators(self) -> Generators:
        contents = self._contents
        given = sources.find(self._values() | contents.parts | contents.loaders)
        return self._script.generators | given

    def _values(self) -> dict[str, Any]:
        return {name: vars(self)[name] for name in self._contents.values}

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

        Commits are written periodically, in the background, after the last item and at a `break`.
        From this call on, SIGUSR1, SIGTERM and Ctrl-C make all ranks commit and exit with the
        status `STOPPED`. Both happen between two items, or between two batches of `iterate` if an
        optimizer has just stepped.

        The loop also saves what it changes in all that the caller can reach: variables, closures,
        the script's classes and modules, and the attributes and items of any object.

            best_loss = float("inf")
            for epoch in state.loop(range(epochs)):
                for x, y in state.iterate(loader):
                    train_step(x, y)
                best_loss = min(best_loss, validate())

        Args:
            items: The range of the outermost loop, or another iterable that is the same in
                every run.
            variables: A lambda that lists further variables and attributes to save, such as
                those of another function. They are assigned their saved values.
            every_minutes: Interval between commits; 0 for none.
            every_steps: Interval between commits in optimizer steps; 0 for none.
            after: Also stop this many seconds after the program started.

        Raises:
            ConfigError: This State has had a loop before, or a script with other arguments has
                written its checkpoints.
            CheckpointError: On all ranks, if the loop changes state that cannot be saved.
        """
        if self._loop is not None:
            remedy = "use state.iterate for the batches, and another State for a later loop"
            raise ConfigError("a State can have only one loop", where="State.loop", remedy=remedy)
        stops.listen(after)
        has_optimizer = any(isinstance(p, Optimizer) for p in self._contents.parts.values())
        loop = ResumableLoop(
            self._variables(variables), every_minutes, every_steps, has_optimizer=has_optimizer
        )
        has_items = length_hint(items, 1) > 0
        loops.check_folder_identity(self._folder, self._context, will_train=has_items)
        if self._has_checkpoint is None:
            self.restore()
        if self._saved_loop is not None:
            loop.restore(self._saved_loop)
            note_resume(loop.steps)
            if self._context.is_root:
                omitted = ", ".join(self._script.omitted)
                remark = f"; not restored: {omitted}" if omitted else ""
                logger.notice(f"resuming from {self._folder} after step {loop.steps}{remark}")
            if self._saved_loop.get("is_left"):  # such a record lacks "left_extent"
                self._warn(
                    "an earlier job has left state.loop with break, but its checkpoint does not "
                    "record the range, so this job continues to train"
                )
        else:
            self._require_untrained(items)
        self._loaders.begin_loop()
        remaining = loop.remaining(items)
        self._loop = loop
        if loop.is_over and self._context.is_root:
            logger.notice("an earlier job has left the loop; to train on, change its range")
        return LoopIterator(self._run(loop, remaining, items), remaining)

    def _require_untrained(self, items: object) -> None:
        """Raise if a checkpoint has trained, but does not record which items are finished."""
        skips_items = isinstance(items, range) and items.start > 1
        if self._lacks_progress and not skips_items and ACCEPT_RESTART.value != "1":
            raise CheckpointError(
                "was written without state.loop, so the finished items would be trained again",
                file=self._folder,
                remedy="use another folder; or begin the range at the first unfinished item, and "
                f"set {ACCEPT_RESTART.name}=1 for this job",
                agreed=True,
            )

    def _run(self, loop: ResumableLoop, items: Iterable[T], source: object) -> Iterator[T]:
        try:
            with self._context.fail_together("restoring the variables of the loop"):
                self._open_loop(loop, source)
                require_no_undone_edit(self._undone)
            try:
                yield from loop.run(items, self._before_item, self._after_item)
            except GeneratorExit:
                loop.has_break = self._script.is_breaking()
                self._finish_early(loop)
        finally:
            self._script.close_loop()
            self._writer.join()

    def _open_loop(self, loop: ResumableLoop, source: object) -> None:
        callers = frames.script_frames()
        saved = self._values() | self._find_generators(callers[-1])
        start = self._script.open_loop(callers, saved, source, loop.variables.names)
        reject_random_workers(self._script.loaders(), self._ignored)
        if start:
            sources.load(self._generators(), self._generator_states(start))

    def _find_generators(self, frame: FrameType) -> Generators:
        """Add the generators in the script's variables, restore the new ones, and return all."""
        known = self._generators()
        new = self._script.find_generators(frame, known)
        sources.load(new, self._saved_generators)
        return known | new

    def _finish_early(self, loop: ResumableLoop) -> None:
        """Commit after `break`. Python would ignore an error that is raised here."""
        try:
            if loop.has_break:
                self._after_item(is_last=True)
            self._writer.wait()
        except Exception as error:
            self._writer.defer(error)

    def _variables(self, naming: Callable[[], Any] | None) -> LoopVariables:
        variables = LoopVariables(naming)
        for name, value in variables.capture().items():
            if not codec.can_encode(value):
                codec.encode_parts(value, name)  # its error locates the object
        return variables

    def _before_item(self) -> None:
        if self._needs_start:
            with self._context.fail_together("saving the state of the loop"):
                self._script.begin_item(self._generators())

    def _after_item(self, is_last: bool) -> None:
        assert self._loop is not None
        self._epochs.restored = None
        self._script.end_item()
        self._needs_start = self._pauses[True] > 0 or self._loop.iterations > 0
        if is_last:
            self._loop.leave(self._context)
            self.commit()
        else:
            self._commit_if_due()

    def _commit_if_due(self) -> None:
        if self._loop is None or (self._loop.is_in_item and self._loop.iterations != 1):
            return
        # Look for what cannot be saved after 1, 2, 4, ... batches, and after so many items.
        is_in_item = self._loop.is_in_item
        self._pauses[is_in_item] += 1
        # A commit raises these errors on all ranks.
        has_error = self._writer.error is not None or self._verification.has_failed
        if self._pauses[is_in_item].bit_count() == 1:
            try:
                self._script.compare(is_quick=is_in_item or self._pauses[False] > 1)
            except Exception:
                has_error = True
        action = self._loop.agree(self._context, is_due=has_error or bool(self._script.lost))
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
            variables: As for `loop`. The caller's variables that the epoch changes, such as sums,
                are saved without it.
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
        is_resumed = False
        if loop is not None:
            loop.iterations += 1
            if self._epochs.restored is not None and self._saved_loop is not None:
                # The start of the epoch has run twice, and may have stepped a scheduler.
                self._load_newest()
                loop.restore(self._saved_loop)
                is_resumed = True
        between = self._commit_if_due if loop is not None else lambda: None
        iterate = partial(self._epochs.iterate, loader, self._generators, variables, between)
        is_first = self._epochs.current is None if loop is None else loop.iterations == 1
        if not is_first:
            yield from iterate()
            return
        if loop is None:
            reject_random_workers({"loader": loader}, self._ignored)
        saved = self._values() | self._generators()
        scope = self._script.open_epoch(frames.script_frame(), saved, loader, variables.names)
        # A replay must find the variables of the epoch's start, and may change them on its way.
        is_replayed = is_resumed and not EpochIteration(loader, variables).has_position

        def resume() -> None:
            if is_replayed:
                self._script.resume_item()
            self._script.resume_epoch()

        try:
            if is_resumed and not is_replayed:
                self._script.resume_item()
            yield from iterate(resume)
        finally:
            self._script.close_epoch(scope)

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
        self._script.watch_attributes(self, is_late=True)
        number = self._commits + 1 if step is None else step
        self._lock.before_save(self._folder, number, context)
        # The many new containers would start garbage collections that find nothing.
        with saving_with_fingerprint(), without_collection():
            snapshot = self._capture(number)
        path, keep = self._choose_file(number)
        if is_incomplete := objects.largest(context.comm, bool(self._script.lost)):
            keep = 0  # the earlier files are complete
            if not objects.largest(context.comm, loop is not None and loop.steps > 1):
                with context.fail_together("saving the state of the loop"):
                    self._script.require_saved()
        self._commits = number
        finish = partial(_conclude_commit, path.absolute(), number, keep, observed_step())
        self._writer.write(path.absolute(), snapshot, context, finish, background=self._is_periodic)
        if is_incomplete:
            self._writer.wait()
            with context.fail_together("saving the state of the loop"):
                self._script.require_saved(path)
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
            self._verification.require_restored()
            shards = self._contents.sharded_tensors()
            entries = self._contents.capture(vars(self), shards, is_walked=self._script.is_watching)
            position = None if loop and loop.is_left else self._epochs.capture()
            entries |= self._script.capture(shards, is_in_epoch=position is not None)
            has_optimizer = bool(self._contents.optimizers) or self._script.has_optimizer
            by_path = self._generators()
            trees = {
                GENERATORS: generators.capture(by_path),
                EXCHANGES: exchanges.capture(active),
                POSITION: position,
                LOADERS: self._loaders.capture(self._contents.loaders.values()),
                LOOP: self._saved_loop if loop is None else loop.capture(),
                OPTIMIZER_VALUES: self._edits.given,
                FINGERPRINT: self._verification.capture(
                    context.rank, checksums, has_optimizer=has_optimizer
                ),
            }
            entries |= {name: codec.encode_parts(tree, name) for name, tree in trees.items()}
            self._check_omissions(by_path)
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
        is_interrupted = loop is not None and loop.is_left and not loop.has_break
        if is_interrupted and (self._stop_path or sys.exception() is not None):
            raise ConfigError(
                "cannot commit after an exception in state.loop: a restart would skip the rest of "
                "the interrupted item",
                where="State.commit",
                remedy="move the call out of the except or finally block",
            )

    def _check_omissions(self, by_path: Generators) -> None:
        current = self._epochs.current
        if self._loop is None and current is None:
            for name in sorted(set(self._unsaved.advanced(by_path)) - self._ignored):
                raise explain_unsavable(name, "a generator that restore() has not seen")
        loaders = self._contents.loaders | ({"the loader": current.loader} if current else {})
        self._loaders.warn_of_omissions(loaders, is_iterating=current is not None)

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
        if self._has_checkpoint is None:
            self._find_generators(frames.script_frame())
            self._script.watch_attributes(self)
        if exists:
            with without_collection():
                self._load_newest()
            is_changed = partial(is_script_changed, folder)
            if self._has_checkpoint is None and context.on_root(
                is_changed, f"reading {folder}", bool
            ):
                self._undone |= self._contents.restored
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
            self._lacks_progress = True
        else:
            self._load(first, local, path, snapshot)
        if self._commits:  # this job has written the file
            self._lacks_progress = False
        self._commits = snapshot.meta.step
        automatic_windows.restore(snapshot.meta.has_automatic_windows)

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
            has_edits = self._edits.restore(_decode(entries, OPTIMIZER_VALUES))
            self._saved_loop = _decode(stored.local or entries, LOOP)
            self._script.load(stored.local or entries, shards, same_ranks=same_ranks)
            fingerprint = _decode(entries, FINGERPRINT)
            trained = FingerprintHistory.decode(fingerprint or b"").checkpoints
            self._lacks_progress = not fingerprint or bool(trained)
            if same_ranks or context.is_root:
                steps = self._saved_loop["steps"] if self._saved_loop else 0
                self._verification.expect(fingerprint, context.rank, steps, has_edits=has_edits)
            loaders = _decode(stored.local or entries, LOADERS)
            self._loaders.restore(loaders)
            if trained and self._has_checkpoint is None:  # a rollback may skip bad batches
                self._loaders.expect_step(self._contents.loaders.values(), trained[-1].step)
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
        differing = [name for name in differing if not name.startswith(script.PREFIX)]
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
        for_this_rank: Callable[[dict[str, Any]], dict[str, Any]] = dict
        if stored.local is None:
            rank = self._context.rank
            for_this_rank = partial(sources.states_for_new_rank, shared=shared, rank=rank)
        entries = stored.local or stored.first
        states = for_this_rank(codec.decode_parts(entries[GENERATORS], GENERATORS))
        self._generator_states = for_this_rank
        self._saved_generators = states
        missing = sources.load(self._generators(), states)
        if missing := [path for path in missing if not path.startswith(script.PREFIX)]:
            self._warn(
                f"did not restore the random generators {list_names(missing)}, which only the "
                "file or only this program has. To resume exactly, create them before "
                "restore()"
            )
        position = _decode(entries, POSITION)
        if position is not None:
            position = EpochPosition(**position | {"start": for_this_rank(position["start"])})
        self._epochs.restore(position, self._loaders.saved)
