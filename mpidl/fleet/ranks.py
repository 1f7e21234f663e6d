"""Select the strategy and the ranks of a custom loop, and query the role of this rank."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mpidl.backend import Ops
from mpidl.collectives import watchdog
from mpidl.collectives.backend import create_ops_together
from mpidl.comm import context as ranks
from mpidl.comm.context import Context
from mpidl.compat import with_former_names
from mpidl.compat.names import warn
from mpidl.compat.tables import GIVEN
from mpidl.config import SyncConfig
from mpidl.errors import ConfigError
from mpidl.migrations import settings_1
from mpidl.nn import Model
from mpidl.options import Place
from mpidl.sync import STRATEGIES

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

CHOOSING = {"mode", "transport"}  # legacy options that selected a variant of a strategy


def rename_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the [sync] section for a strategy, translating deprecated option names."""
    given = {"strategy": name, **options}
    variant = {key: given.pop(key) for key in CHOOSING & options.keys()}
    renamed: dict[str, Any] = settings_1.rename(
        {"sync": {**given, **({name: variant} if variant else {})}}
    )
    if variant or renamed["sync"] != given:
        new = ", ".join(f"{key}={value!r}" for key, value in renamed["sync"].items())
        old = ", ".join(options)
        warn(f"options of {name} ({old}) are outdated since mpidl 0.2.0: use {new}")
    return dict(renamed["sync"])


# Process-wide state, set by `init` and used by optimizers that are created later
_settings: SyncConfig | None = None
_context: Context | None = None


@with_former_names
@dataclass
class DistributedStrategy:
    """A strategy and its options, like the class of this name in PaddlePaddle Fleet.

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
        tree = rename_options(self.name, self.options or {})
        remedy = "check the options (docs/reference/strategies.md)"
        return SyncConfig.read(tree, Place(("sync",), lambda name: "fleet.init", remedy=remedy))


def init(
    strategy: str | DistributedStrategy | MPITypes.Intracomm = "allreduce",
    *,
    comm: MPITypes.Intracomm | None = None,
    is_collective: bool = True,
    **options: Any,
) -> None:
    """Initialize MPI and select the strategy for optimizers that are created later. Collective.

    The job is aborted if ranks wait too long for another rank. The `watchdog` option of the first
    call sets that timeout.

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
    global _settings, _context
    if not is_collective:
        raise ConfigError(
            "is_collective=False is not supported: the strategy must be named",
            where="fleet.init",
            remedy='use fleet.init("parameter_server")',
        )
    name = "allreduce"
    if isinstance(strategy, DistributedStrategy):
        options = {**(strategy.options or {}), **options}
        name = strategy.name
    elif isinstance(strategy, str):
        name = strategy
    else:
        comm = strategy
    context = _context
    if context is None or comm is not None:
        given = options.get("watchdog")
        usable = isinstance(given, int | float) and given >= 0  # else rejected below
        context = ranks.init(comm, patience=given if usable else None)
    with context.fail_together("fleet.init"):
        _settings = DistributedStrategy(name, options).settings()
    _context = context
    limit = _settings.watchdog
    watchdog.start(context.comm, None if limit == "auto" else limit)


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


def create_ops(name: str = "auto") -> Ops:
    """Create this rank's compute backend, using its own GPU or its share of the cores. Collective.

    Args:
        name: "numpy", "cupy", or "auto" to use a GPU if there is one.

    Raises:
        BackendError: On all ranks, if "cupy" is requested but unavailable on any rank.

    Example:
        >>> from mpidl import fleet
        >>> fleet.create_ops("numpy").name
        'numpy'
    """
    return create_ops_together(name, members())


def worker_index() -> int:
    """Return this rank's index among the ranks given to `init`."""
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


def distributed_model(model: Model) -> Model:
    """Return the model unchanged, for compatibility with Fleet; the optimizer broadcasts it."""
    GIVEN[:] = [model]
    return model
