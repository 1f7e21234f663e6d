"""Which ranks train, and with which strategy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mpidl.backend import Ops
from mpidl.collectives import watchdog
from mpidl.collectives.backend import create_ops_together
from mpidl.comm import context as ranks
from mpidl.comm.context import Context
from mpidl.config import SyncConfig
from mpidl.errors import ConfigError
from mpidl.former import with_former_names
from mpidl.former.names import warn
from mpidl.former.tables import GIVEN
from mpidl.migrations import settings_1
from mpidl.nn import Model
from mpidl.options import Place
from mpidl.sync import STRATEGIES

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

CHOOSING = {"mode", "transport"}  # they chose among several strategies of one name


def rename_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """The section [sync] of a strategy and its options, by their names of now."""
    given = {"strategy": name, **options}
    own = {key: given.pop(key) for key in CHOOSING & options.keys()}
    found: dict[str, Any] = settings_1.rename({"sync": {**given, **({name: own} if own else {})}})
    if own or found["sync"] != given:
        new = ", ".join(f"{key}={value!r}" for key, value in found["sync"].items())
        old = ", ".join(options)
        warn(f"options of {name} ({old}) are outdated since mpidl 0.2.0: use {new}")
    return dict(found["sync"])


# the only state of the process: what later optimizers are made with
_settings: SyncConfig | None = None
_context: Context | None = None


@with_former_names
@dataclass
class DistributedStrategy:
    """What Fleet calls its strategy object.

    Attributes:
        options: Its options, as in the section [sync] of a configuration.
    """

    name: str = "allreduce"
    options: dict[str, Any] | None = None

    def settings(self) -> SyncConfig:
        """The section [sync].

        Raises:
            ConfigError: There is no such strategy or option, or a value is impossible.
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
    """Start MPI and choose the strategy of optimizers that are made from now on. Collective.

    A rank that others wait for ends the job: the first call says after how long, by `watchdog`.

    Args:
        strategy: Its name, or an object with name and options; or `comm`, for "allreduce".
        comm: The ranks that train; by default all, or those of an earlier `init`. Only they call
            the functions of this package, and they wait for nobody else.
        is_collective: PaddlePaddle has this argument; not needed.
        options: The strategy's options, as in the section [sync]; they replace those
            of the object.

    Raises:
        ConfigError: There is no such strategy or option; on all ranks.
    """
    global _settings, _context
    if not is_collective:
        raise ConfigError(
            "is_collective=False does not say which strategy",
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
        usable = isinstance(given, int | float) and given >= 0  # else refused below
        context = ranks.init(comm, patience=given if usable else None)
    with context.fail_together("fleet.init"):
        _settings = DistributedStrategy(name, options).settings()
    _context = context
    limit = _settings.watchdog
    watchdog.start(context.comm, None if limit == "auto" else limit)


def chosen() -> SyncConfig:
    """The settings of the last `init`."""
    if _settings is None:
        raise ConfigError(
            "no strategy has been chosen",
            where="mpidl.fleet",
            remedy="call fleet.init with one of " + ", ".join(STRATEGIES),
        )
    return _settings


def members() -> Context:
    """The ranks of the last `init`; without one, those that MPI has started."""
    return _context or ranks.init()


def create_ops(name: str = "auto") -> Ops:
    """The backend for the models of this rank: with a GPU, or a share of the cores, of its own.

    Collective.

    Args:
        name: "auto" (a GPU where there is one), "numpy" or "cupy".

    Raises:
        BackendError: "cupy" was asked for and a rank cannot have it; on all ranks.
    """
    return create_ops_together(name, members())


def worker_index() -> int:
    """This rank's number among those that train."""
    return members().rank


def worker_num() -> int:
    """Number of ranks that train."""
    sync = chosen()
    count: int = sync.chosen.training_ranks(sync.options, members().size)
    return count


def is_worker() -> bool:
    """Whether this rank trains."""
    return members().rank < worker_num()


def is_server() -> bool:
    """Whether this rank only holds parameters."""
    return not is_worker()


def is_first_worker() -> bool:
    """Whether this is rank 0."""
    return members().is_root


def barrier_worker() -> None:
    """Return once all ranks that train have called it."""
    members().barrier()


def distributed_model(model: Model) -> Model:
    """The model as it is: `distributed_optimizer` gives all ranks the same parameters."""
    GIVEN[:] = [model]
    return model
