"""Select the strategy and the ranks of a custom loop, and query the role of this rank."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, overload

from mpidl.backend import Ops
from mpidl.backend.select import suggest_tf32
from mpidl.base.log import logger
from mpidl.collectives.backend import create_ops_together
from mpidl.comm import context as ranks
from mpidl.comm import launcher
from mpidl.comm.context import Context
from mpidl.comm.hangs import watchdog
from mpidl.config import SyncConfig
from mpidl.distributed.paddle import is_paddle_imported, is_paddle_object
from mpidl.errors import ConfigError
from mpidl.fleet.paddle_strategy import check_paddle_flags, connect_paddle, require_all_reduce
from mpidl.nn import Model
from mpidl.options import Place
from mpidl.sync import STRATEGIES, Strategy

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes
    from paddle.nn import Layer as PaddleLayer
    from paddle.optimizer import Optimizer as PaddleOptimizer

# Process-wide state, set by `init` and used by optimizers that are created later
_settings: SyncConfig | None = None
_context: Context | None = None
_strategy: object = None
_has_paddle = False  # whether Paddle is connected to these ranks and settings


@dataclass
class DistributedStrategy:
    """A strategy and its options, like the class of this name in PaddlePaddle Fleet.

    A Paddle script may assign Paddle's flags. `init` rejects the flags that it cannot honor.

    Attributes:
        name: The name of the strategy.
        options: The strategy's options, as in the [sync] section of a configuration.
    """

    name: str = "allreduce"
    options: dict[str, Any] | None = None

    def settings(self) -> SyncConfig:
        """Return the validated [sync] section.

        Raises:
            ConfigError: The strategy or an option is unknown, or a value is invalid.
        """
        tree = {"strategy": self.name, **(self.options or {})}
        remedy = "check the options (docs/reference/strategies.md)"
        place = Place(("sync",), lambda name: "fleet.init", _note_on_first_rank, remedy)
        return SyncConfig.read(tree, place)


def _note_on_first_rank(text: str) -> None:
    if launcher.rank() == 0:  # MPI may not have started yet
        logger.notice(text)


def init(
    strategy: str | DistributedStrategy | MPITypes.Comm | Context | None = "allreduce",
    *,
    comm: MPITypes.Comm | Context | None = None,
    is_collective: bool = True,
    **options: Any,
) -> None:
    """Initialize MPI and select the strategy for optimizers that are created later. Collective.

    The job is aborted if ranks wait too long for another rank. The `watchdog` option of the first
    call sets that timeout. If Paddle is imported, its samplers and `DataParallel` use these ranks.

    Args:
        strategy: A strategy name or a `DistributedStrategy`. A communicator is accepted too, and
            means "allreduce" with that `comm`.
        comm: The ranks that train. Defaults to the ranks of an earlier `init`, or to all ranks.
            Only these ranks call this package, and they never wait for other ranks.
        is_collective: Accepted for compatibility with PaddlePaddle; must be True.
        options: The strategy's options, as in the [sync] section. They override the options of a
            `DistributedStrategy`.

    Raises:
        ConfigError: On all ranks, if the strategy or an option is unknown.

    Example:
        >>> from mpidl import fleet
        >>> fleet.init("local_sgd", steps=8)
        >>> fleet.worker_index(), fleet.worker_num()
        (0, 1)
    """
    global _settings, _context, _strategy, _has_paddle
    _reject_paddle_object(strategy)
    _reject_paddle_object(options.pop("role_maker", None))
    options.pop("log_level", None)  # of Paddle Fleet's logger
    if not is_collective:
        raise ConfigError(
            "is_collective=False is not supported: the strategy must be named",
            where="fleet.init",
            remedy="a Paddle model trains only with is_collective=True; a model of mpidl's layers "
            'can use fleet.init("parameter_server")',
        )
    if isinstance(strategy, Strategy | type):
        raise ConfigError(
            f"the strategy must be a name or a DistributedStrategy, got {strategy!r}",
            where="fleet.init",
            remedy="pass a custom strategy to mpidl.TrainingStep (docs/reference/strategies.md)",
        )
    name = "allreduce"
    if isinstance(strategy, DistributedStrategy):
        options = {**(strategy.options or {}), **options}
        name = strategy.name
    elif isinstance(strategy, str):
        name = strategy
    elif strategy is not None:
        comm = strategy
    context = _context
    if context is None or comm is not None:
        given = options.get("watchdog")
        usable = isinstance(given, int | float) and given >= 0  # else rejected below
        context = ranks.join_ranks(comm, given if usable else None)
    with context.fail_together("fleet.init"):
        _settings = DistributedStrategy(name, options).settings()
    _context = context
    limit = _settings.watchdog
    watchdog.start(context.comm, None if limit == "auto" else limit)
    _strategy = strategy
    _has_paddle = False
    if all(context.allgather_object(is_paddle_imported(), bool)):
        _connect_paddle()


def _reject_paddle_object(argument: object) -> None:
    if is_paddle_object(argument):
        raise ConfigError(
            f"Paddle's own {type(argument).__name__} cannot be used with mpidl.fleet",
            remedy="use mpidl.fleet.DistributedStrategy, and no role maker: MPI assigns the ranks",
        )


def _paddle_flags(strategy: object) -> dict[str, Any]:
    attributes = vars(strategy) if isinstance(strategy, DistributedStrategy) else {}
    return {name: value for name, value in attributes.items() if name not in ("name", "options")}


def _connect_paddle() -> None:
    global _has_paddle
    if not _has_paddle:
        connect_paddle(members(), chosen(), _paddle_flags(_strategy))
        _has_paddle = True


def _prepare_paddle(strategy: object = None) -> None:
    """Check that a Paddle model can be trained; flags may have been set after `init`."""
    from mpidl.distributed.paddle.parallel import require_dynamic_graph

    _connect_paddle()
    require_all_reduce(chosen())
    with members().fail_together("checking the strategy"):
        require_dynamic_graph()
        _reject_paddle_object(strategy)
        check_paddle_flags(_paddle_flags(_strategy) | _paddle_flags(strategy), members().size)


def register_paddle_optimizer(optimizer: PaddleOptimizer, strategy: object) -> None:
    """Check a Paddle optimizer, and the strategy that was passed with it. Collective."""
    from mpidl.distributed.paddle.backward import paddle_backward

    _prepare_paddle(strategy)
    if isinstance(strategy, DistributedStrategy) and strategy not in (
        _strategy,
        DistributedStrategy(),
    ):
        raise ConfigError(
            "distributed_optimizer cannot change the name or the options of the strategy",
            remedy="pass this strategy to fleet.init",
        )
    if members().size > 1:
        paddle_backward.add_optimizer(optimizer, members())


def chosen() -> SyncConfig:
    """Return the [sync] settings that the last call to `init` selected."""
    if _settings is None:
        raise ConfigError(
            "no strategy has been chosen",
            where="mpidl.fleet",
            remedy="call fleet.init with one of " + ", ".join(STRATEGIES),
        )
    return _settings


def members() -> Context:
    """Return the `Context` of the ranks given to `init`, or of all ranks before `init`."""
    return _context or ranks.init()


def create_ops(name: str = "auto", *, tf32: bool = False) -> Ops:
    """Create this rank's compute backend, using its own GPU or its share of the cores. Collective.

    If the program has selected GPUs with CuPy, each rank keeps its GPU.

    Args:
        name: "numpy", "gpu" (or "cupy"), or "auto" to use a GPU if there is one.
        tf32: Run float32 matmuls in TF32 on tensor cores. Ignored on a CPU.

    Raises:
        BackendError: On all ranks, if a GPU is requested but unavailable on any rank, or if the
            batch system has allocated NVIDIA GPUs that are unusable.

    Example:
        >>> from mpidl import fleet
        >>> fleet.create_ops("numpy").name
        'numpy'
    """
    ops = create_ops_together(name, members(), tf32=tf32, will_train=True)
    if not tf32:
        suggest_tf32(ops)
    return ops


def worker_index() -> int:
    """Return this rank's index among the ranks given to `init`.

    Parameter servers come after the workers, so divide data by this index only if `is_worker()`.
    """
    return members().rank


def worker_num() -> int:
    """Return the number of ranks that train, excluding parameter servers."""
    sync = chosen()
    count: int = sync.chosen.training_ranks(sync.options, members().size)
    return count


def is_worker() -> bool:
    """Return whether this rank trains."""
    return members().rank < worker_num()


def is_server() -> bool:
    """Return whether this rank is a parameter server."""
    return not is_worker()


def is_first_worker() -> bool:
    """Return whether this is rank 0."""
    return members().is_root


def barrier_worker() -> None:
    """Block until all ranks given to `init` have called this function."""
    members().barrier()


@overload
def distributed_model(model: Model) -> Model: ...


@overload
def distributed_model(model: PaddleLayer) -> PaddleLayer: ...


def distributed_model(model: Model | PaddleLayer) -> Model | PaddleLayer:
    """Wrap a Paddle layer in `DataParallel`, which is collective. Return other models unchanged."""
    if is_paddle_object(model):
        from mpidl.distributed.paddle.parallel import DataParallel

        _prepare_paddle()
        return model if isinstance(model, DataParallel) else DataParallel(model)
    return model
