"""The distributed optimizer of a custom loop: gradient accumulation, synchronization and update."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar, overload

from mpidl.backend import Array
from mpidl.backend.array import as_number
from mpidl.collectives import broadcast
from mpidl.comm import mpi, objects
from mpidl.comm.resources import RunResources
from mpidl.compat import with_former_arguments, with_former_names
from mpidl.config.sync import recommend_recipe
from mpidl.data import Reader
from mpidl.data.loading.loader import batch_listeners
from mpidl.distributed.paddle import is_paddle_object
from mpidl.errors import ConfigError, MpidlError, NumericsError
from mpidl.fleet import ranks
from mpidl.fleet.epochs import MINUTES, Epoch, EpochLoop, LoopPlan
from mpidl.fleet.gradients import BackwardPasses, StepUnlessIdle
from mpidl.fleet.pytorch import reject_pytorch
from mpidl.fleet.safeguards import LoopSafeguards
from mpidl.fleet.saving import LoopCheckpoints, Resumed
from mpidl.fleet.stopping import stops
from mpidl.log import logger
from mpidl.modeling.build import build_strategy, localize_batch_norm
from mpidl.modeling.handbuilt.metadata import ModelDescriber, check_normalization
from mpidl.modeling.handbuilt.normalization import Normalization
from mpidl.nn import Loss, Model, WholeStorage
from mpidl.optim import Adam, Optimizer, Stateful
from mpidl.sync import AsynchronousStrategy, RunInfo, StepScalars, SynchronousStrategy
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.guard import LoopReplica, ReplicaGuard
from mpidl.train.step.shared_state import SharedState

if TYPE_CHECKING:
    from paddle.optimizer import Optimizer as PaddleOptimizer

Unwrapped = TypeVar("Unwrapped", bound="PaddleOptimizer")


def _check_clip_norm(clip_norm: float) -> None:
    if not clip_norm >= 0:
        what = f"clip_norm must be at least 0, got {clip_norm}"
        raise ConfigError(what, option="clip_norm", remedy="pass 0 to disable clipping")


@with_former_names
class DistributedOptimizer:
    """Wraps an optimizer so that the ranks train together with the strategy chosen in `init`.

    A program that creates many optimizers must `close` each, or use it in a `with` statement.

    Args:
        optimizer: The optimizer. It is rebound to the parameter shard that the strategy assigns to
            this rank.
        model: The model. Rank 0's parameters and running statistics are broadcast to all ranks. An
            uninitialized model is initialized from `seed`.
        loss: The training loss, which `save` stores for `mpidl evaluate`.
        epoch_steps: Steps per epoch, for strategies that count epochs.
        micro_batches: Gradient accumulation: the number of backward passes per `step`, summed over
            all ranks. If the ranks do not divide it, each runs one pass.
        seed: Seed for the strategy's random choices and for random layers such as dropout.
        clip_norm: Gradient clipping: the maximum norm of the gradient of each update, after the sum
            over the ranks if the strategy has one. 0 disables it.
        normalization: The fields and their scaling, which `save` stores. The loop applies it.

    Raises:
        ConfigError: On all ranks, if `init` has not been called, or if the strategy does not
            support this model, optimizer or number of ranks.

    Example:
        >>> import numpy as np
        >>> from mpidl import fleet
        >>> from mpidl.models import build_layers
        >>> from mpidl.nn import CrossEntropy, Model
        >>> from mpidl.optim import Adam
        >>> fleet.init()
        >>> model = Model(build_layers("mlp", (4,), 2, {}), (4,), fleet.create_ops("numpy"))
        >>> optimizer = fleet.DistributedOptimizer(Adam(model.parameters, model.ops), model)
        >>> x, y = np.eye(4, dtype=np.float32), np.array([0, 1, 0, 1])
        >>> outputs, backward = model.forward(x, train=True)
        >>> result = CrossEntropy(model.ops)(outputs, y, optimizer.loss_divisor(len(x)))
        >>> _ = backward(result.gradient, optimizer.on_gradients_ready)
        >>> int(optimizer.step(0.01, loss=result.total, count=len(x)).count)
        4
    """

    # For `iterate_epochs`: whether this rank finds a checkpoint due, and whether any rank did so
    # in the last step
    _requests_save = False
    _has_save_request = False

    def __init__(
        self,
        optimizer: Optimizer,
        model: Model,
        *,
        loss: Loss | None = None,
        epoch_steps: int = 1,
        micro_batches: int = 1,
        seed: int = 0,
        clip_norm: float = 0.0,
        normalization: Normalization | None = None,
    ) -> None:
        reject_pytorch(optimizer, model)
        model.ops._use_device()
        self._settings = ranks.chosen()
        self.context = ranks.members()
        localize_batch_norm(model, self._settings, self.context.size)
        on_host = self.context.allgather_object(model.ops.name == "numpy", bool)
        run = RunInfo(
            ranks=self.context.size,
            epoch_steps=epoch_steps,
            micro_batches=micro_batches,
            seed=seed,
            optimizer=type(optimizer).__name__,
            per_tensor=optimizer.per_tensor,
            sparse_updates=optimizer.is_sparse(optimizer.options),
            needs_collective=model.needs_collective,
            host_memory=all(on_host),
            mixed=len(set(on_host)) > 1,
        )
        with self.context.fail_together("setting up the strategy"):
            self._settings.chosen.check(self._settings.options, run)
            check_normalization(normalization, model)
            _check_clip_norm(clip_norm)
        if isinstance(optimizer, Adam) and self.context.is_root:
            for text in recommend_recipe(self._settings, self.context.size):
                logger.notice(text)
        self.model = model
        self.optimizer = optimizer
        self._describer = ModelDescriber(model, loss, normalization)
        model.parameters.initialize_if_untouched(seed)
        values = model.parameters.values.copy()  # the strategy may move the parameters
        self._resources = RunResources()
        with self._resources.collect():
            self.strategy = build_strategy(self._settings, model.parameters, self.context, run)
        if self.strategy.shard is not model.parameters:
            optimizer.bind(self.strategy.shard)
        self._passes = BackwardPasses(model, self.strategy, micro_batches)
        self._dynamic = DynamicParameters(self.strategy, optimizer, extra=False)
        self._finish = StepUnlessIdle(self._passes, optimizer, self._dynamic, clip_norm)
        self._guard = ReplicaGuard(LoopReplica(model, self.strategy, self._dynamic))
        with self._resources.collect():
            self._shared = SharedState(model, self.context, seed, self.strategy)
        self._begin(0)
        for array in (values, model.parameters.state):
            broadcast(array, comm=self.strategy.group, name="parameters")
        self.strategy.load_values(values)
        self.strategy.start()
        self._loop_safeguards = LoopSafeguards(self.strategy, self._settings.strategy)
        self._loop_safeguards.record_weights()

    def close(self) -> None:
        """Synchronize the ranks, and free communicators, windows and threads. Collective.

        Each rank keeps the whole model, which can predict or train with a new optimizer.
        """
        if self.strategy.group.is_freed or mpi.is_finalized:
            return
        self._require_synchronous("close")
        self.synchronize()
        parameters = self.model.parameters
        if not parameters.on_demand:  # the strategy may have sharded or shared the buffers
            length = parameters.length + parameters.spare.size
            message = parameters.ops.xp.zeros(length, parameters.dtype)
            parameters.use(WholeStorage(self.strategy.values().copy(), message))
        self._free()

    def _free(self) -> None:
        self.model.runtime.reduce = None
        self.model.runtime._unset_key()
        self._resources.free()

    def __enter__(self) -> Self:
        """Return this optimizer."""
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Close the optimizer, unless an error may have left other ranks in the loop."""
        if error is None:
            self.close()
        elif self.context.size == 1 or (isinstance(error, MpidlError) and error.agreed):
            self._free()

    def _require_open(self) -> None:
        mpi.require_running()
        self.model.ops._use_device()
        if self.strategy.group.is_freed:
            raise ConfigError(
                "the optimizer is closed", where="mpidl.fleet", remedy="create a new optimizer"
            )

    def _begin(self, step: int) -> None:
        """Reseed random layers such as dropout for the next micro-batch of `step`."""
        self._step = step
        self._shared.begin(step, self._passes.done, self._passes.count)

    @property
    def state(self) -> dict[str, Array]:
        """Return the optimizer state of this rank."""
        return self.optimizer.state

    def loss_divisor(self, own: int) -> int:
        """Return the number to divide the loss by, so that all samples on all ranks count equally.

        Uneven sample counts are corrected when the gradients are synchronized.

        Args:
            own: The number of samples on this rank in this step, over all its micro-batches. It may
                differ between ranks, and may be 0.
        """
        self._passes.samples = own
        divisor = own if self.strategy.averages_locally else own * self.context.size
        self.model.runtime.sample_weight = 1 / max(divisor, 1)
        return divisor

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """Report that the gradients [start, stop) are computed. Pass this method to `backward`.

        Raises:
            ConfigError: This step has already run as many backward passes as `micro_batches`
                allows.
        """
        self._require_open()
        self._passes.on_gradients_ready(start, stop)
        if start == 0 and self._passes.done < self._passes.count:
            self._begin(self._step)

    def step(
        self, lr: float, *, count: int, loss: float = 0.0, correct: float = 0.0
    ) -> StepScalars:
        """Synchronize the gradients and update the parameters.

        Args:
            lr: The learning rate.
            count: The number of samples on this rank, which is its weight in averages. A rank
                without samples need not run forward and backward first.
            loss: The loss summed over this rank's samples.
            correct: The number of correct predictions on this rank.

        Returns:
            The sums over all ranks if the ranks synchronize in this step, else the local values.
            Divide `loss` and `correct` by `count` to get means.

        Raises:
            ConfigError: Fewer backward passes have run than `micro_batches` requires, or the
                strategy needs a loop over `iterate_steps`.
        """
        self._require_open()
        if "_checkpoints" in vars(self):  # created by `resume`
            self._checkpoints.lock.before_step()
        lr, count, loss, correct = map(as_number, (lr, count, loss, correct))
        self._loop_safeguards.before_step(lr)
        self._passes.finish(count)
        if not self._step and self.context.is_root:
            self._warn_if_count_missing()
        local = StepScalars(loss, correct, count=count, stop=float(stops.requested))
        local.due = float(self._requests_save)
        sums = self._finish.run(local, lr)
        self._has_save_request = bool(sums.due)
        self._dynamic.end_step()
        self._loop_safeguards.sample_weights()
        if isinstance(self.strategy, SynchronousStrategy):
            stops.record(sums.stop)
        self._begin(self._step + 1)
        return sums

    def _warn_if_count_missing(self) -> None:
        """Warn if optimizer moments were loaded without the matching step count."""
        optimizer = self.optimizer
        fresh = optimizer.count or not any(optimizer.decay_rates)
        if not fresh and any(
            bool(self.model.ops.xp.any(moment)) for moment in optimizer.state.values()
        ):
            logger.notice(
                "the optimizer has nonzero moments but a step count of 0, so its bias correction "
                "is wrong: set optimizer.optimizer.count, or use its save and resume"
            )

    def iterate_epochs(
        self,
        dataset: Reader | str | Path,
        global_batch: int,
        *,
        epochs: int | None = None,
        steps: int | None = None,
        folder: str | Path | None = None,
        every_minutes: float = MINUTES,
        every_steps: int = 0,
        seed: int = 0,
    ) -> Iterator[Epoch]:
        """Yield the epochs of a loop that means the same under every strategy. Collective.

        The samples are shuffled and divided among the workers. All ranks run both loops:

            for epoch in optimizer.iterate_epochs("data/train", 64, epochs=10, folder="runs/a"):
                for step, batch in epoch:
                    ...  # forward, loss and backward
                    optimizer.step(0.01 * (1 - step / epoch.total_steps), count=batch.count)
                ...  # all ranks have the same model here, and may call collectives

        Args:
            dataset: A dataset's folder, or its `Reader`.
            global_batch: The number of samples in a step, summed over the workers.
            epochs: The length of the whole run in epochs.
            steps: The length of the whole run in steps, instead of `epochs`.
            folder: The loop resumes from this folder on any number of ranks, and saves to it after
                each epoch. On SIGUSR1 or SIGTERM, it saves and exits with the status `STOPPED`.
            every_minutes: Also save at this interval within an epoch; 0 disables it.
            every_steps: Also save at the multiples of this step; 0 disables it.
            seed: The seed of the sample order.

        Raises:
            CheckpointError: On all ranks, if the folder has a loop with another model, optimizer,
                number of samples, global batch or seed.
            ConfigError: On all ranks, if an argument is invalid or differs between the ranks.
        """
        self._require_synchronous("iterate_epochs")
        path = None if folder is None else Path(folder).expanduser()
        plan = LoopPlan(global_batch, epochs, steps, path, every_minutes, every_steps, seed)
        return EpochLoop(self, dataset, plan).run()

    def iterate_steps(self, steps: int) -> Iterator[int]:
        """Yield step numbers; each worker gets `steps` steps on average. Collective.

        With an asynchronous strategy, the workers divide the numbers below `steps * worker_num()`
        among themselves, and faster ranks get more. Parameter server ranks serve during the loop
        and get none. The loop may be left with `break`; if you have stored the iterator in a
        variable, then also call its `close` method. For a dataset, prefer `iterate_epochs`.
        """
        self._require_open()
        if not isinstance(self.strategy, AsynchronousStrategy):
            yield from range(steps)
            return
        self._loop_safeguards.note_range(steps, self.strategy.workers)
        yield from self._claim_steps(steps * self.strategy.workers)

    def _claim_steps(
        self, budget: int, must_cancel: Callable[[], bool] = bool
    ) -> Generator[int, None, None]:
        """Yield this rank's part of the numbers below `budget`, or serve. Collective."""
        strategy = self.strategy
        assert isinstance(strategy, AsynchronousStrategy)
        safeguards = self._loop_safeguards
        safeguards.check_weights()
        safeguards.share()
        if self.context.rank >= strategy.workers:
            stops.defer_signals()  # a server never reaches `should_stop` in the loop's body
        strategy._must_cancel = must_cancel
        strategy.begin_epoch(budget)
        strategy.serve()
        stops.apart = True
        if strategy.workers < self.context.size:
            batch_listeners.add(safeguards.check_sampler)
        try:
            while (ticket := strategy.next_step()) is not None:
                safeguards.sample_weights()
                yield ticket
                safeguards.check_weights()
        finally:
            stops.apart = False
            safeguards.check_weights()  # after a `break`
            batch_listeners.discard(safeguards.check_sampler)
            strategy.end_epoch()
            strategy._must_cancel = bool
            safeguards.record_weights()

    def synchronize(self) -> None:
        """Make the parameters identical on all ranks, for example before evaluation. Collective.

        With an asynchronous strategy, this also propagates stop requests to all ranks.
        """
        self._require_open()
        if isinstance(self.strategy, AsynchronousStrategy):
            self._loop_safeguards.check_weights()
        with self._resources.collect():
            self._shared.synchronize()
        sums = self.strategy.synchronize()
        self._loop_safeguards.record_weights()
        asked = sums.stop
        if isinstance(self.strategy, AsynchronousStrategy):
            self._loop_safeguards.share()
            asked = objects.largest(self.context.comm, stops.requested)
        stops.agreed |= bool(asked)

    def values(self) -> Array:
        """Return the flat parameters of the whole model. Collective."""
        if self.strategy.group.is_freed:
            return self.model.parameters.values
        return self.strategy.values()

    def report(self) -> dict[str, Any]:
        """Return the strategy's statistics: bytes sent, staleness, memory. Collective."""
        return self.strategy.report()

    # --- checkpoints ---
    @cached_property
    def _checkpoints(self) -> LoopCheckpoints:
        stateful: dict[str, Stateful] = {"statistics": self._shared, "dynamic": self._dynamic}
        return LoopCheckpoints(
            self._describer, self.optimizer, self.strategy, stateful, self._settings
        )

    def save(
        self, path: str | Path, step: int | None = None, *, keep: int = 0, **values: Any
    ) -> Path:
        """Write a checkpoint for bit-exact resuming, in the format of `mpidl train`. Collective.

        The file has checksums and is written atomically. Saving does not affect the training.
        If the replicas differ, a warning names the tensor, and rank 0's parameters are saved.

        Args:
            path: A directory, which gets one file per saved step, or a single file "NAME.h5", which
                is replaced.
            step: The step that `resume` will report. Defaults to rank 0's step count.
            keep: Number of newest files to keep in the directory; 0 keeps all.
            values: Additional per-rank values: numbers, strings, arrays, and lists and dictionaries
                of them.

        Returns:
            The path of the file.

        Raises:
            CheckpointError: On all ranks, if the file cannot be written.
            NumericsError: On all ranks, if a parameter is not finite.
            ConfigError: A value has an unsupported type, or an asynchronous `iterate_steps` loop is
                in progress.
        """
        return self._save_with_values(Path(path), step, keep, values)

    def _save_with_values(
        self, path: Path, step: int | None, keep: int, values: dict[str, Any]
    ) -> Path:
        self._require_synchronous("save")
        self._requests_save = False
        self._has_save_request = False
        checkpoints, strategy = self._checkpoints, self.strategy
        differ = self._shared.replicas_differ
        differ |= isinstance(strategy, SynchronousStrategy) and strategy.replicas_differ
        state = checkpoints.state()
        self.synchronize()
        saved_step = self.context.bcast_object(self._step if step is None else step, int)
        with self._using_one_replica(saved_step):
            file = checkpoints.write(path, saved_step, state, self._step, values, keep)
        if differ:
            checkpoints.load_state(state)
        return file

    @contextmanager
    def _using_one_replica(self, step: int) -> Iterator[None]:
        """Compare the replicas. If they differ, all ranks have rank 0's within the block."""
        arrays: list[Array] = []
        try:
            self._guard.check(step, synchronized=True)
        except NumericsError as error:
            if self.context.is_root:
                logger.warning(f"the replicas differ, and only rank 0's is saved: {error}")
            arrays = [self.model.parameters.values, self.model.parameters.state]
        originals = [array.copy() for array in arrays]
        try:
            for array in arrays:  # each rank writes a part of it
                broadcast(array, comm=self.strategy.group, name="parameters")
            yield
        finally:
            for array, original in zip(arrays, originals, strict=True):
                array[...] = original

    def resume(self, path: str | Path) -> Resumed | None:
        """Load a checkpoint written by `save`, on any number of ranks. Collective.

        A warning names the first difference in the layers or in the normalization.

        Args:
            path: The path given to `save`. From a directory, the newest intact file is loaded.

        Returns:
            The saved step and values, or None if there is no checkpoint yet.

        Raises:
            CheckpointError: On all ranks, if the file is corrupt or belongs to another model or
                optimizer.
        """
        self._require_synchronous("resume")
        loaded = self._checkpoints.read(Path(path))
        if loaded is None:
            return None
        resumed, taken = loaded
        self._begin(taken)
        self._loop_safeguards.record_weights()
        return resumed

    def _require_synchronous(self, what: str) -> None:
        self._require_open()
        if stops.apart:
            raise ConfigError(
                f"{what} needs all ranks and cannot be called while they train asynchronously",
                where="mpidl.fleet",
                remedy="call it after the loop over iterate_steps or over an epoch; to save more "
                "often, give iterate_epochs a folder",
            )


@overload
def distributed_optimizer(
    optimizer: Optimizer,
    model: Model,
    *,
    loss: Loss | None = None,
    clip_norm: float = 0.0,
    normalization: Normalization | None = None,
) -> DistributedOptimizer: ...


@overload
def distributed_optimizer(
    optimizer: Unwrapped,
    model: ranks.DistributedStrategy | None = None,
    *,
    strategy: ranks.DistributedStrategy | None = None,
) -> Unwrapped: ...


@with_former_arguments
def distributed_optimizer(
    optimizer: Optimizer | PaddleOptimizer,
    model: Model | ranks.DistributedStrategy | None = None,
    *,
    loss: Loss | None = None,
    strategy: ranks.DistributedStrategy | None = None,
    clip_norm: float = 0.0,
    normalization: Normalization | None = None,
) -> DistributedOptimizer | PaddleOptimizer:
    """Return a `DistributedOptimizer` with the default options, as in Fleet. Collective.

    A Paddle optimizer is returned unchanged, because `distributed_model` averages its gradients.

    Args:
        optimizer: The optimizer to wrap.
        model: The model, which starts from rank 0's parameters on all ranks. A Paddle optimizer
            needs none, and takes `strategy` in this position.
        loss: The training loss, which `save` stores for `mpidl evaluate`.
        strategy: For a Paddle optimizer only. Its flags are checked as in `init`.
        clip_norm: Gradient clipping by global norm, for an mpidl optimizer. 0 disables it.
        normalization: The fields and their scaling, which `save` stores. The loop applies it.

    Example:
        >>> from mpidl import fleet
        >>> from mpidl.models import build_layers
        >>> from mpidl.nn import Model
        >>> from mpidl.optim import Adam
        >>> fleet.init()
        >>> model = Model(build_layers("mlp", (4,), 2, {}), (4,), fleet.create_ops("numpy"))
        >>> optimizer = fleet.distributed_optimizer(Adam(model.parameters, model.ops), model)
        >>> list(optimizer.iterate_steps(3))
        [0, 1, 2]
    """
    if is_paddle_object(optimizer):
        if clip_norm:
            raise ConfigError(
                "clip_norm cannot be used with a Paddle optimizer",
                remedy="give the optimizer grad_clip=paddle.nn.ClipGradByGlobalNorm(...)",
            )
        if normalization is not None:
            what = "normalization cannot be used with a Paddle optimizer"
            raise ConfigError(what, option="normalization", remedy="omit it")
        is_positional = type(model).__name__ == "DistributedStrategy"  # Paddle's or mpidl's
        ranks.register_paddle_optimizer(optimizer, model if is_positional else strategy)
        return optimizer
    reject_pytorch(optimizer)
    if model is None or isinstance(model, ranks.DistributedStrategy) or strategy is not None:
        raise TypeError("an mpidl optimizer needs its model; pass the strategy to fleet.init")
    return DistributedOptimizer(
        optimizer, model, loss=loss, clip_norm=clip_norm, normalization=normalization
    )
