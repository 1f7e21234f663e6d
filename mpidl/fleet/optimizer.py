"""The distributed optimizer of a custom loop: gradient accumulation, synchronization and update."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar, overload

from mpidl.assembly.handbuilt.metadata import ModelDescriber
from mpidl.assembly.handbuilt.normalization import Normalization
from mpidl.backend import Array
from mpidl.backend.array import as_number
from mpidl.backend.pickling import NotCopyableError, copy_shallowly
from mpidl.checkpoint.companions import RESERVED_NAMES
from mpidl.comm import mpi
from mpidl.data import Reader
from mpidl.distributed.paddle import is_paddle_object
from mpidl.errors import ConfigError, MpidlError
from mpidl.fleet import ranks
from mpidl.fleet.epochs import MINUTES, Epoch, EpochLoop, LoopPlan
from mpidl.fleet.network import LoopNetwork
from mpidl.fleet.pytorch import reject_pytorch
from mpidl.fleet.saving import Resumed
from mpidl.fleet.state import LoopState
from mpidl.nn import Loss, Model
from mpidl.optim import Optimizer
from mpidl.sync import AsynchronousStrategy, StepScalars

if TYPE_CHECKING:
    from paddle.optimizer import Optimizer as PaddleOptimizer

Unwrapped = TypeVar("Unwrapped", bound="PaddleOptimizer")


def _select_networks(others: object, model: Model) -> dict[str, LoopNetwork]:
    """Check the argument `others` of the optimizer of `model`, and return its networks."""
    remedy = 'pass others={"NAME": fleet.distributed_optimizer(ITS_OPTIMIZER, ITS_MODEL)}'

    def invalid(what: str) -> ConfigError:
        return ConfigError(what, option="others", remedy=remedy)

    if not isinstance(others, Mapping):
        raise invalid(f"others must be a dict, got {type(others).__name__}")
    networks: dict[str, LoopNetwork] = {}
    for name, other in others.items():
        if not (isinstance(name, str) and name.isidentifier()) or name in RESERVED_NAMES:
            reserved = ", ".join(RESERVED_NAMES)
            raise invalid(f"a name must be an identifier other than {reserved}; got {name!r}")
        if not isinstance(other, DistributedOptimizer):
            raise invalid(f"{name} must be a distributed optimizer, got {type(other).__name__}")
        if other.model is model or any(other.model is known.model for known in networks.values()):
            raise invalid(f"{name} must have its own model")
        if other._loop_state.others or other.context is not ranks.members():
            raise invalid(f"{name} must have the same ranks as this optimizer, and no others")
        other._loop_network.require_open()
        _check_shared_loop(other._loop_network)
        networks[name] = other._loop_network
    return dict(sorted(networks.items()))


def _check_shared_loop(other: LoopNetwork) -> None:
    """Reject strategies that assign each step to a worker, which they do for one model only."""
    both = ranks.chosen(), other.settings
    names = [sync.strategy for sync in both if issubclass(sync.chosen, AsynchronousStrategy)]
    if names and (names != ["hogwild", "hogwild"] or other.strategy.group.node_count > 1):
        raise ConfigError(
            f"{names[0]} cannot train several networks in this loop",
            option="others",
            remedy="give all networks synchronous strategies, such as allreduce, or hogwild on one "
            "node; or join them into one model",
        )


class DistributedOptimizer:
    """Wraps an optimizer so that the ranks train together with the strategy chosen in `init`.

    A program that creates many optimizers must `close` each, or use it in a `with` statement.

    Args:
        optimizer: The optimizer. It is rebound to the parameter shard that the strategy assigns to
            this rank.
        model: The model. Rank 0's parameters and running statistics are broadcast to all ranks.
            Arrays that the program has not set are initialized from `seed`.
        loss: The training loss, which `save` stores for `mpidl evaluate`.
        epoch_steps: Steps per epoch, for strategies that count epochs; `iterate_epochs` sets it.
        micro_batches: Gradient accumulation: the number of backward passes per `step`, summed over
            all ranks. If the ranks do not divide it, each runs one pass.
        seed: Seed for the strategy's random choices and for random layers such as dropout.
        clip_norm: Gradient clipping: the maximum norm of the gradient of each update, after the sum
            over the ranks if the strategy has one. 0 disables it.
        normalization: The fields and their scaling, which `save` stores. The loop applies it.
        others: The distributed optimizers of further networks by name, such as {"decoder": second}.
            This optimizer saves, resumes and synchronizes them together with its own model.
        skip_nonfinite: The number of steps that may be skipped because their loss is not finite.
            One more is an error.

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

    def __init__(  # noqa: PLR0913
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
        others: Mapping[str, DistributedOptimizer] | None = None,
        skip_nonfinite: int = 0,
    ) -> None:
        reject_pytorch(optimizer, model)
        self.context = ranks.members()
        with self.context.fail_together("checking the other networks"):
            networks = {} if others is None else _select_networks(others, model)
        describer = ModelDescriber(model, loss, normalization)
        network = LoopNetwork(
            optimizer, describer, epoch_steps, micro_batches, seed, clip_norm, skip_nonfinite
        )
        if not networks:  # which have had the same notes
            network.log_advice()
        self.model = model
        self.optimizer = optimizer
        self.strategy = network.strategy
        self._loop_network = network
        self._loop_state = LoopState(network, networks)

    def close(self) -> None:
        """Synchronize the ranks, and free communicators, windows and threads. Collective.

        Each rank keeps the whole model, which can predict or train with a new optimizer.
        """
        if self.strategy.group.is_freed or mpi.is_finalized:
            return
        self._loop_network.require_synchronous("close")
        self.synchronize()
        self._loop_network.close()

    def __copy__(self) -> Self:
        return copy_shallowly(self)

    def __getstate__(self) -> NoReturn:
        raise NotCopyableError(
            "a distributed optimizer has communicators, so it cannot be deep-copied or pickled",
            where="mpidl.fleet",
            remedy="to return to a state, call optimizer.save and later optimizer.resume; for the "
            "weights alone, use copy.deepcopy(model)",
        )

    def __enter__(self) -> Self:
        """Return this optimizer."""
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Close the optimizer, unless an error may have left other ranks in the loop."""
        if error is None:
            self.close()
        elif self.context.size == 1 or (isinstance(error, MpidlError) and error.agreed):
            self._loop_network.free()

    @property
    def loop_values(self) -> dict[str, Any]:
        """The dict `epoch.values` of `iterate_epochs`, also before and after the loop.

        Before the loop, call `resume(folder)` to get the saved values. Each further loop starts
        with a new dict.
        """
        return self._loop_state.current.values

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
        passes = self._loop_network.passes
        passes.samples = passes.weight.samples = own
        divisor = own if self.strategy.averages_locally else own * self.context.size
        self.model.runtime.sample_weight = 1 / max(divisor, 1)
        return divisor

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """Report that the gradients [start, stop) are computed. Pass this method to `backward`.

        Raises:
            ConfigError: This step has already run as many backward passes as `micro_batches`
                allows.
        """
        network = self._loop_network
        network.require_open()
        network.passes.on_gradients_ready(start, stop)
        if start == 0 and network.passes.done < network.passes.count:
            network.begin(network.step)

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
            ConfigError: Fewer backward passes have run than `micro_batches` requires, `lr` is
                negative, or the strategy needs a loop over `iterate_steps`.
            NumericsError: `loss` is not finite; on all ranks, if the strategy sums it in each step.
        """
        self._loop_network.require_open()
        lr, count, loss, correct = map(as_number, (lr, count, loss, correct))
        return self._loop_network.update(StepScalars(loss, correct, count=count), lr)

    def iterate_epochs(  # noqa: PLR0913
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
        ignore: Sequence[str] = (),
        accept_changes: bool = False,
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
            ignore: State that a restart may reset: keys of `epoch.values`, attributes of custom
                layers as "LAYER.ATTRIBUTE", and the class names of other optimizers.
            accept_changes: Resume although the layers, the normalization, the names in `others`,
                the statistics of the data or the script's arguments differ from those of the
                folder's checkpoint.

        Raises:
            CheckpointError: On all ranks, if the folder has a loop with another model, optimizer,
                dataset, global batch or seed.
            ConfigError: On all ranks, if an argument is invalid or differs between the ranks, or if
                state changes that the loop cannot save.
        """
        self._loop_network.require_synchronous("iterate_epochs")
        path = None if folder is None else Path(folder).expanduser()
        plan = LoopPlan(
            global_batch,
            epochs,
            steps,
            path,
            every_minutes,
            every_steps,
            seed,
            ignore,
            accept_changes,
        )
        return EpochLoop(self, self._loop_state, dataset, plan).run()

    def iterate_steps(self, steps: int) -> Iterator[int]:
        """Yield step numbers; each worker gets `steps` steps on average. Collective.

        With an asynchronous strategy, the workers divide the numbers below `steps * worker_num()`
        among themselves, and faster ranks get more. Parameter server ranks serve during the loop
        and get none. The loop may be left with `break`; if you have stored the iterator in a
        variable, then also call its `close` method. For a dataset, prefer `iterate_epochs`.
        """
        self._loop_network.require_open()
        if not isinstance(self.strategy, AsynchronousStrategy):
            yield from range(steps)
            return
        self._loop_network.safeguards.note_range(steps, self.strategy.workers)
        yield from self._loop_network.claim_steps(steps * self.strategy.workers)

    def synchronize(self) -> None:
        """Make the parameters identical on all ranks, for example before evaluation. Collective.

        With an asynchronous strategy, this also propagates stop requests to all ranks.
        """
        self._loop_state.synchronize()

    def values(self) -> Array:
        """Return the flat parameters of the whole model. Collective."""
        if self.strategy.group.is_freed:
            return self.model.parameters.values
        return self.strategy.values()

    def report(self) -> dict[str, Any]:
        """Return the strategy's statistics: bytes sent, staleness, memory. Collective."""
        return self.strategy.report()

    # --- checkpoints ---
    def save(
        self, path: str | Path, step: int | None = None, *, keep: int = 0, **values: Any
    ) -> Path:
        """Write a checkpoint for bit-exact resuming, in the format of `mpidl train`. Collective.

        The file has checksums and is written atomically. Saving does not affect the training.
        A save to the folder of `iterate_epochs` includes `loop_values`.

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
            NumericsError: On all ranks, if a parameter is not finite; or after saving rank 0's
                parameters, if the replicas differ.
            ConfigError: A value has an unsupported type, or an asynchronous `iterate_steps` loop is
                in progress.
        """
        return self._loop_state.save(Path(path), step, keep, values, self.synchronize)

    def resume(self, path: str | Path, *, accept_changes: bool = False) -> Resumed | None:
        """Load a checkpoint written by `save`, on any number of ranks. Collective.

        From the folder of `iterate_epochs`, this also restores `loop_values`, unless that loop is
        running.

        Args:
            path: The path given to `save`. From a directory, the newest intact file is loaded.
            accept_changes: Resume from a directory although the layers, the normalization, the
                names in `others` or the script's arguments differ. A single file is always loaded,
                but `save` then replaces it only with this argument.

        Returns:
            The saved step and values, or None if there is no checkpoint yet.

        Raises:
            CheckpointError: On all ranks, if the file is corrupt or belongs to another model or
                optimizer.
        """
        return self._loop_state.resume(Path(path), accept_changes=accept_changes)


@overload
def distributed_optimizer(
    optimizer: Optimizer,
    model: Model,
    *,
    loss: Loss | None = None,
    clip_norm: float = 0.0,
    normalization: Normalization | None = None,
    others: Mapping[str, DistributedOptimizer] | None = None,
    skip_nonfinite: int = 0,
) -> DistributedOptimizer: ...


@overload
def distributed_optimizer(
    optimizer: Unwrapped,
    model: ranks.DistributedStrategy | None = None,
    *,
    strategy: ranks.DistributedStrategy | None = None,
) -> Unwrapped: ...


def distributed_optimizer(
    optimizer: Optimizer | PaddleOptimizer,
    model: Model | ranks.DistributedStrategy | None = None,
    *,
    loss: Loss | None = None,
    strategy: ranks.DistributedStrategy | None = None,
    clip_norm: float = 0.0,
    normalization: Normalization | None = None,
    others: Mapping[str, DistributedOptimizer] | None = None,
    skip_nonfinite: int = 0,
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
        others: The distributed optimizers of further networks by name, such as {"decoder": second}.
            This optimizer saves, resumes and synchronizes them together with its own model.
        skip_nonfinite: The number of steps that may be skipped because their loss is not finite.
            One more is an error.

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
        given = {"normalization": normalization, "others": others}
        for option, value in (given | {"skip_nonfinite": skip_nonfinite or None}).items():
            if value is not None:
                what = f"{option} cannot be used with a Paddle optimizer"
                raise ConfigError(what, option=option, remedy="omit it")
        is_positional = type(model).__name__ == "DistributedStrategy"  # Paddle's or mpidl's
        ranks.register_paddle_optimizer(optimizer, model if is_positional else strategy)
        return optimizer
    reject_pytorch(optimizer)
    if model is None or isinstance(model, ranks.DistributedStrategy) or strategy is not None:
        raise TypeError("an mpidl optimizer needs its model; pass the strategy to fleet.init")
    return DistributedOptimizer(
        optimizer,
        model,
        loss=loss,
        clip_norm=clip_norm,
        normalization=normalization,
        others=others,
        skip_nonfinite=skip_nonfinite,
    )
