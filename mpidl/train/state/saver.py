"""Writes the checkpoints of a run, and resumes from them."""

from __future__ import annotations

import dataclasses
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, get_args

import msgspec
import numpy as np
from msgspec.structs import replace as replace_fields

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.assembly.python_state import (
    SECTION,
    forget_initial_values,
    is_python_state,
    load_python_state,
)
from mpidl.base.files import sync, write_file
from mpidl.base.files.lock import has_lost_lock, verify_lock
from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.base.usercode.code import SHIPPED, is_code
from mpidl.base.usercode.copies import keep_earlier_copy, write_copies
from mpidl.base.usercode.stored_models import StoredModel, find_pretrained_names, store_models
from mpidl.checkpoint.origin import JobOrigin
from mpidl.checkpoint.snapshot.run_arrays import RunArrays, collect_state, log_dropped
from mpidl.checkpoint.stores.file import FileStore
from mpidl.checkpoint.stores.node_memory import NodeStore
from mpidl.comm.context import Context
from mpidl.config import Config, DataConfig
from mpidl.config.features import RunFeatures
from mpidl.config.load import WRITER
from mpidl.data.loading.label_mix import find_sorting_label
from mpidl.data.loading.sampler import Order
from mpidl.data.loading.training import WindowSize, check_window_memory, has_grown
from mpidl.errors import (
    ConfigError,
    MpidlError,
    NumericsError,
    PlatformError,
    UnreadableError,
    find_errno,
    outage_code,
)
from mpidl.migrations.recovery.first_release import FirstReleaseRun
from mpidl.optim import RunState, Stateful
from mpidl.storage import choose_protection
from mpidl.sync import SynchronousStrategy
from mpidl.train.assemble import Parts
from mpidl.train.history import store_opener
from mpidl.train.observers.events import Observers, SavedRecord
from mpidl.train.observers.metrics import METRICS
from mpidl.train.optimization.build import Rates
from mpidl.train.state.best import BestCheckpoint
from mpidl.train.state.changes import list_changed_values, record_changes, settings_to_store
from mpidl.train.state.facts import record_data_facts, record_module_call
from mpidl.train.state.output_folder import prepare_folder
from mpidl.train.state.position import Position
from mpidl.train.state.restorer import Restorer
from mpidl.train.step.skips import SkippedUpdates


class Saver:
    """Save and restore a run. Every rank creates one, and all methods are collective.

    Args:
        average: The running epoch averages, which checkpoints include.
    """

    def __init__(
        self,
        config: Config,
        context: Context,
        parts: Parts,
        average: Stateful,
        observers: Observers,
    ) -> None:
        self.config = config
        self.context = context
        self.spec = record_data_facts(parts, context)
        self.model = parts.model
        self.arrays = RunArrays(
            parts.model, parts.step.optimizer, parts.strategy, context, parts.step.division
        )
        self._observers = observers
        self.skips = SkippedUpdates(parts.step, config.train.skip_nonfinite, context)
        self.stateful: dict[str, Stateful] = {
            "strategy": parts.strategy,
            "scaler": parts.step.scaler,
            "skips": self.skips,
            SECTION: parts.step.shared,
            "dynamic": parts.step.dynamic,
            "average": average,
            "rate": parts.rate,
            **parts.step.stateful,
            "begun": FirstReleaseRun(config.data.window_bytes, parts.feed, parts.step.optimizer),
        }
        # Not among the stateful parts, which are reloaded after checkpoints within an epoch.
        self.add_callbacks: Callable[[RunState, bool], None] = lambda state, alone: None
        self.output = Path(config.train.output)
        self.private = parts.private
        self._parts = parts
        seeds = parts.data.config
        self._given_data = replace_fields(
            config.data, generated=seeds.generated, legacy_seeds=seeds.legacy_seeds
        )
        self._set_window(self._given_data)
        self._origins: tuple[JobOrigin, ...] = ()  # of the jobs before
        self._current = (-1, -1)  # step, and step of the evaluation, of the newest checkpoint
        self._new_code: dict[str, str] = {}  # for `origin`
        self._trusts_checkpoint = False
        self._opened_files: dict[str, str] = {}
        self._pretrained: dict[str, StoredModel] = {}
        self._uses_chat_template: bool | None = None
        if is_code(config.model.name):
            self._opened_files = config.model.chosen.opened_files(self.output)
            context.on_root(self._store_pretrained, "reading the pretrained model")
        is_sharded = config.sync.strategy == "zero"
        self._background = (
            config.checkpoint.mode == "async"
            and not config.security.seal_for
            and isinstance(parts.strategy, SynchronousStrategy)
            and not is_sharded  # a copy would cancel most of the memory that ZeRO saves
        )
        self.files = FileStore(
            self.output / "checkpoints",
            context,
            config.checkpoint,
            parts.data.access,
            config.security.seal_for,
            self._background,
        )
        self.files.streamed = is_sharded
        validates = bool(config.data.validation)
        self._best = BestCheckpoint(config.train, context, parts, self.files, validates=validates)
        self._constants = parts.step.shared.python.constants
        self.restorer = Restorer(config, context, parts, self.arrays, self.files)

    def _store_pretrained(self) -> None:
        module = getattr(self.model.layers[0], "module", None)
        self._pretrained = store_models(find_pretrained_names(module) if module is not None else ())
        if module is not None and "transformers" in sys.modules:
            from mpidl.assembly.chat_template import trains_with_template
            from mpidl.train.feed.custom_step import CustomStepFeed

            feed = self._parts.feed
            if isinstance(feed, CustomStepFeed) and not self.private:
                with suppress(MpidlError):  # a collate function may need a whole batch
                    read = feed.read_trial_batch
                    self._uses_chat_template = trains_with_template(module, self._pretrained, read)
                    if self.context.is_root and self.config.model.name in SHIPPED:
                        logger.notice(module.describe_inputs(read()))

    def _set_window(self, data: DataConfig) -> None:
        """Set the sampler's order and windows from `data`, and record them for checkpoints.

        The sample order depends on the windows. `data.read_bytes` is stored only if it has made
        them grow.
        """
        feed, reader, size = self._parts.feed, self._parts.data.train, WindowSize(*data.window_size)
        sampler = feed.sampler
        steps = size.steps(reader, sampler.samples, sampler.global_batch, pairs=sampler.pairs)
        order = data.sample_order
        if (steps, order) != (sampler.window, sampler.order):
            feed.draw_as(dataclasses.replace(sampler, window=steps, order=order))
            feed.sampler.fetch_members()
        is_used = has_grown(feed.sampler, reader, data.window_bytes)
        read_bytes = size.read_bytes if is_used else None
        data = replace_fields(data, order=order, read_bytes=read_bytes)
        self.config = replace_fields(self.config, data=data)

    @property
    def began_in_this_release(self) -> bool:
        """Whether this release of mpidl has started the run."""
        return all(job.environment.get("mpidl") == mpidl.__version__ for job in self._origins[:1])

    def is_current(self, position: Position) -> bool:
        """Return whether the newest checkpoint includes the current step and its evaluation."""
        return self._current == (position.step, position.evaluated) and not self.files.has_failed

    def check_protection(self) -> None:
        """If the run has encrypted inputs, check that it can encrypt checkpoints. Collective.

        Raises:
            SecurityError: No valid recipient is left.
            ConfigError: The run would keep an unencrypted state in node memory.
        """
        protection = choose_protection(self.config.security.seal_for, self.context, stored=True)
        if protection:
            RunFeatures(self.config).check({"encrypted_input": True}, agreed=True)

    # --- a new run ---
    def prepare_folder(self, overwrite: bool) -> None:
        """Prepare the output directory for a new run, and write config.json."""
        if self.config.data.read_bytes:  # checked only now: a resumed run keeps its windows
            feed, reader = self._parts.feed, self._parts.data.train
            with self.context.fail_together("sizing the read windows"):
                size, frames = reader.manifest.sample_bytes, feed.loader.frames
                if frames is not None and frames.saves_reading(reader, np.zeros(1, np.int64)):
                    size = frames.count_bytes(reader)
                check_window_memory(feed.sampler, size, self.context.local_size)
        # Nothing may depend on private labels.
        if self.private is None and self._given_data.order == "auto":
            self._check_mixing()
        self.files.frozen.start()
        self._constants.start(again=True)
        self._begin_run(partial(prepare_folder, self.output, overwrite))
        self._save_external()

    def _check_mixing(self) -> None:
        """Raise if a shuffle of blocks would leave the batches sorted by label. Collective."""
        sampler = self._parts.feed.sampler
        if not (label := find_sorting_label(self._parts.data.train, sampler, self.context)):
            return
        what = f"the training set is sorted by {label!r}"
        if sampler.window is not None:
            raise ConfigError(
                f"{what}, so the batches of {sampler.window:,} consecutive steps would have nearly "
                "the same labels",
                setting="data.order",
                remedy="repeat its 'mpidl shard' command with --shuffle --overwrite; or set "
                'data.order = "uniform", which reads more slowly, or "blocks" to accept this',
                agreed=True,
            )
        effect = "samples of one class rarely share a batch"
        logger.routed_warning(f'{what}, so {effect}; data.order = "uniform" mixes them')

    def _save_external(self) -> None:
        """Write the external parameters before the first step: snapshots only refer to them."""
        if (external := self.model.parameters.external) is not None:
            self.files.frozen.save_external(external)

    def _begin_run(self, prepare: Callable[[], None], resumed: ckpt.Meta | None = None) -> None:
        """Call `prepare` on rank 0, then write config.json and copy the user's code files."""
        config, output = self.config, self.output
        # The snapshots in node memory are keyed by the mtime of config.json, so locate them first.
        stale_snapshots = NodeStore(output, self.context, config.checkpoint.local)

        @retrying
        def begin() -> None:
            verify_lock(output / "config.json")  # loading weights or a checkpoint can take long
            prepare()
            about: dict[str, Any] = {"version": mpidl.__version__, "best": self._parts.task.best}
            if "train" in config.data.custom_splits:  # `mpidl top` cannot open a custom dataset
                about["samples"] = len(self._parts.data.train)
            if resumed is not None and (changes := record_changes(resumed, config)):
                about["changes"] = changes
            text = msgspec.json.encode(config.to_tree() | {WRITER: about})
            write_file(output / "config.json", msgspec.json.format(text, indent=2) + b"\n")
            for code in config.list_code():
                write_copies(code, output / "code")

        self.context.on_root(begin, f"preparing {output}")
        store_opener(self.spec, output, config.security.seal_for, self.context)
        stale_snapshots.clear()

    # --- resuming ---
    def restore(self, file: Path | None = None) -> tuple[Position, RunState]:
        """Fill the model and the optimizer from the newest saved state.

        Args:
            file: A checkpoint to load instead of the newest state.

        Returns:
            Where the run resumes, and the state for `load_state`.
        """
        forget_initial_values(self.model)
        snapshots, origin = self.restorer.load(file)
        at, state = self.restore_snapshots(snapshots, origin)
        for change in list_changed_values(snapshots[0].meta, self.config):
            logger.status(f"changed at step {at.step}: {change.describe()}")
        if origin is not None:
            self._current = (at.step, at.evaluated)
            self._begin_run(partial(self._best.complete, at), snapshots[0].meta)
            self.check_best(at)
        return at, state

    def check_best(self, at: Position) -> None:
        """Log one warning if best.h5 has been deleted. Not collective."""
        self._best.warn_if_lost(at)

    def select_final(self, at: Position) -> None:
        """Link the last checkpoint as best.h5 if its unscheduled evaluation is the best."""
        self._best.select_final(at)

    def restore_snapshots(
        self, snapshots: Sequence[ckpt.Snapshot], file: Path | None = None
    ) -> tuple[Position, RunState]:
        """Fill the model and the optimizer from the snapshots of all ranks.

        Args:
            snapshots: This rank's snapshots; at least one (see `PartnerStore.load`).
            file: The checkpoint that they were read from; None for in-memory snapshots.

        Returns:
            The position at which the run resumes, and the state for `load_state`.
        """
        data, stored = self._given_data, snapshots[0].meta.config.get("data", {})
        if data.read_bytes is None and stored.get("window_bytes") == data.window_bytes:
            read_bytes = stored.get("read_bytes")  # absent if the windows did not grow
            data = replace_fields(data, read_bytes=read_bytes if type(read_bytes) is int else 0)
        if data.order == "auto" and stored.get("order") in get_args(Order):
            data = replace_fields(data, order=stored["order"])
        self._set_window(data)
        self.restorer.config = self.config
        at, state = self.restorer.fill(snapshots, file, self.load_weights)
        self._origins = snapshots[0].meta.origins
        if self._origins and file is not None:
            self._origins[-1].note_other_kernels(self.model.ops)
        self._record_new_code(snapshots[0].meta)
        self._constants.start(again=True)
        self.files.frozen.resume(snapshots[0].meta)
        if self.model.parameters.external is None and snapshots[0].meta.external is not None:
            self.files.frozen.start()  # the state buffer has another layout now
        self._save_external()
        return at, state

    def _record_new_code(self, meta: ckpt.Meta) -> None:
        """If the user's code has changed, keep the earlier copy and record both checksums."""
        for section in (self.config.model, self.config.loss):
            before, code = meta.config.get(section.SECTION, {}), section.found()
            if code is None or not section.has_other_code(before):
                continue
            old, name = str(before["code"]), f"{section.SECTION}.code"
            keep = partial(keep_earlier_copy, code.path.name, old, self.output / "code")
            self.context.on_root(keep, f"preparing {self.output}")
            self._new_code[name] = f"{code.sha256} from step {meta.step}, before that {old}"
            logger.routed_warning(
                f"{section.name} has changed; the run continues with the new code, and "
                "with the checkpoint's parameters, buffers and optimizer state"
            )

    @contextmanager
    def discounting_config_errors(self) -> Iterator[None]:
        """Do not count a resume as a failed restart if the `with` block rejects its settings."""
        try:
            yield
        except ConfigError:
            self.trust_checkpoint()
            raise

    def discount_io_error(self, error: BaseException) -> None:
        """Count no I/O error as a failed restart, and no outage as a crash."""
        if find_errno(error):
            self.trust_checkpoint()
        if outage_code(error):
            self._reset_crash_count()

    def load_weights(self, snapshots: Sequence[ckpt.Snapshot]) -> None:
        """Fill the model and the optimizer from snapshots, to evaluate them."""
        state = self.arrays.fill(snapshots)
        load_python_state(self.model, state)
        if not isinstance(self._parts.rate, Rates):
            self._parts.rate.load_weights(state.take_section("rate"))

    # --- saving ---
    def state(self) -> RunState:
        """Return all state that an exact resume needs, except weights and optimizer buffers.

        Call it before the ranks synchronize (see `Strategy.state`).
        """
        state = collect_state(self.stateful)
        if self.arrays.division is not None:
            state.keep_apart()
        return state

    def load_state(self, state: RunState, *, kept: str = "") -> None:
        """Resume all parts but `kept` from what `state` returned, once the strategy has started."""
        for name, part in self.stateful.items():
            section = state.take_section(name)
            if name == kept:
                continue
            part.load_state(section)
            log_dropped(section.names(), "the run has other buckets or settings now")

    def select(self, position: Position, steps: int, state: RunState) -> ckpt.Snapshot:
        """Return this rank's part of a checkpoint. The arrays are views, valid until the next step.

        Args:
            steps: Number of steps per epoch.
            state: The result of `state` from before the ranks synchronized.

        Raises:
            NumericsError: A parameter is not finite; on all ranks.
        """
        if (external := self.model.parameters.external) is not None:
            with self.context.fail_together("checking the frozen weights"):
                external.check()
        meta = self._meta(position, steps)
        if self.context.is_root:
            guarantee = self.private.guarantee(position.step) if self.private else None
            new = () if self._origins[-1:] == (self.origin,) else (self.origin,)
            meta = replace_fields(meta, origins=(*self._origins, *new), privacy=guarantee)
        state = self._parts.step.shared.complete(state)
        self.add_callbacks(state, False)
        return self.arrays.select(meta, state)

    def select_replica(self, position: Position, steps: int) -> tuple[ckpt.Snapshot, RunState]:
        """Take a snapshot of the whole model on this rank after a rank failure. Not collective.

        Returns:
            A snapshot that any rank can resume from, and the run state with its per-rank entries.
        """
        state, to_host = self.state(), self.model.ops.to_host
        self.add_callbacks(state, True)
        state.shared |= {name: array for name, array in state.own.items() if is_python_state(name)}
        buffers: dict[str, Any] = self.arrays.collect()  # whole arrays, since this is a replica
        arrays = {name: to_host(array) for name, array in buffers.items()}
        return ckpt.select_replica(self._meta(position, steps), arrays, state), state

    def save(self, position: Position, steps: int, state: RunState) -> None:
        """Write a checkpoint, in the background if `checkpoint.mode` allows it.

        Waits for the previous checkpoint first, so that only one copy of the state is in memory.

        Args:
            position: The progress of the run. Its `best_score` is updated once the file is
                complete.
            steps: Number of steps per epoch.
            state: The result of `state` from before the ranks synchronized.
        """
        self.files.finish()
        started = time.monotonic()
        step, last = position.step, position.last
        self.check_best(position)
        self._restore_frozen()
        best = self._best.is_beaten(position)
        saved_position = position
        if best and last is not None:
            saved_position = replace(position, best_score=last.score)
        snapshot = self._copy_if_needed(
            self._without_frozen(self.select(saved_position, steps, state))
        )
        self._current = (step, position.evaluated)
        record = SavedRecord(step, ckpt.checkpoint_path(self.files.folder, step), best)

        def on_saved() -> None:
            position.best_score = saved_position.best_score
            for observer in self._observers:
                observer.saved(record)

        if self.context.is_root:  # a resumed job does not log the steps of a checkpoint again
            with suppress(OSError):
                sync(self.output / METRICS)
        self.files.save(snapshot, best=best, since=started, then=on_saved)

    def save_provisional(self, position: Position, steps: int, state: RunState) -> None:
        """Write a checkpoint that `save` will replace, without notifying observers or callbacks."""
        self.files.finish()
        self._restore_frozen()
        snapshot = self._without_frozen(self.select(position, steps, state))
        if self.model.ops.name != "numpy":
            snapshot = snapshot.copy(self.model.ops.to_host)
        self.files.save_provisional(snapshot)

    def _restore_frozen(self) -> None:
        """Notice if a purge has deleted the frozen weights, which are the oldest file of a run."""
        self.files.frozen.forget_missing()
        self._save_external()

    def _without_frozen(self, selected: ckpt.Snapshot) -> ckpt.Snapshot:
        """Replace a snapshot's frozen weights with a reference to a shared file. Collective."""
        constants = self._constants
        if self.model.parameters.whole.state_length:
            for names in self.context.allgather_object(sorted(constants.changed), list[str]):
                constants.changed.update(names)
        ranges = constants.ranges(constant=True, whole=True)
        return self.files.frozen.split(selected, ranges, self.model.ops.to_host)

    def _copy_if_needed(self, selected: ckpt.Snapshot) -> ckpt.Snapshot:
        """Copy a snapshot to the host if it is on a device or will be written in the background."""
        gib = sum(piece.values.nbytes for piece in selected.pieces) / 2**30
        if self._background and self.files.saved is None and gib > 1:
            logger.info(
                f"each rank keeps a {gib:.1f} GiB copy in memory while a checkpoint is written; "
                'checkpoint.mode = "sync" avoids that copy'
            )
        copies = self._background or self.model.ops.name != "numpy"
        return selected.copy(self.model.ops.to_host) if copies else selected

    @contextmanager
    def finishing_writes(self) -> Iterator[None]:
        """Wait at the end of a `with` block until the pending checkpoint is written.

        If the block raises an error, wait only if all ranks have raised it.
        """
        try:
            yield
        except MpidlError as error:
            if error.agreed:
                with suppress(MpidlError):  # the first error is the cause
                    self.files.finish()
                self._reset_crash_count()
            self.discount_io_error(error)
            if isinstance(error, (ConfigError, PlatformError, UnreadableError)):
                self.trust_checkpoint()  # it is not the checkpoint that is bad
            raise
        except OSError as error:
            self.discount_io_error(error)
            raise
        self.files.finish()
        self.trust_checkpoint()
        self._reset_crash_count()

    @contextmanager
    def saving_if_failed(self, position: Position, save: Callable[[], None]) -> Iterator[None]:
        """If the evaluation in a `with` block fails, undo its changes and call `save`.

        A resume from that checkpoint repeats the evaluation.
        """
        shared, ema = self._parts.step.shared, self._parts.ema
        before = shared.state() if shared.python.is_active else None
        try:
            yield
        except MpidlError as error:
            if error.agreed and not self.is_current(position):
                with suppress(MpidlError):  # the first error is the cause
                    if ema is not None:
                        ema.share()
                    if before is not None:
                        shared.load_state(before)
                    save()
                    logger.status(f"saving step {position.step}; a resume repeats the evaluation")
            if not isinstance(error, NumericsError):
                self.trust_checkpoint()  # it is not the checkpoint that is bad
            raise

    def _reset_crash_count(self) -> None:
        """Reset the crash counter, because this job did not crash."""
        if self.context.is_root and not has_lost_lock(self.output):
            ckpt.forget_attempts(self.files.folder)

    def trust_checkpoint(self) -> None:
        """Reset the count of failed restarts from the resumed checkpoint. Not collective.

        Too many failures make a run fall back to an earlier checkpoint. So call this after the run
        has made progress, or if a failure has another cause.
        """
        if self.context.is_root and not self._trusts_checkpoint:
            self._trusts_checkpoint = True
            ckpt.forget_restarts(self.files.folder)

    def _meta(self, position: Position, steps: int) -> ckpt.Meta:
        metrics: dict[str, float] = {}
        if position.last is not None:
            metrics = position.last.record() | {"step": position.evaluated}
            metrics |= {"stalled": position.stalled} if position.stalled else {}
        config = settings_to_store(self.config)
        external = self.model.parameters.external and self.files.frozen.external
        is_evaluated = position.evaluated == position.step
        score = position.last.score if position.last and is_evaluated else None
        return self.arrays.describe(
            config,
            position.step,
            external=external,
            epoch=position.step // steps,
            epoch_step=position.step % steps,
            inputs=msgspec.to_builtins(self.spec),
            metrics=metrics,
            best_score=position.best_score,
            has_better_model=position.best_score not in (None, score),
            origins=self._origins,
            teacher=self.restorer.teacher,
            opened_files=self._opened_files,
            pretrained=self._pretrained,
            module_call=record_module_call(self._parts),
            uses_chat_template=self._uses_chat_template,
            # The hashes would reveal whether a sample is in a private dataset.
            sample_hashes={} if self.private else self._parts.data.sample_hashes,
        )

    @cached_property
    def origin(self) -> JobOrigin:
        """The code, data and environment of this job."""
        data = self._parts.data
        origin = JobOrigin.of(data.readers, self.model.ops, self.context)
        origin = replace_fields(origin, environment=origin.environment | self._new_code)
        return replace_fields(origin, samples=len(data.train))
