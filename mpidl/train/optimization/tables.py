"""Selects the embedding tables whose gradients stay sparse in a run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from mpidl.base.log import logger
from mpidl.config import Config, OptimConfig
from mpidl.errors import ConfigError
from mpidl.nn import Model
from mpidl.nn.frozen import TORCH, is_selected
from mpidl.nn.rows import SparseTables, describe_dense_cost
from mpidl.nn.specs import ParameterSpec
from mpidl.optim.sparse import SparseAdam
from mpidl.sync import RunInfo
from mpidl.task import Task
from mpidl.train.optimization.build import find_configuring_layer

if TYPE_CHECKING:
    from mpidl.adapter.binding.tables import TableUse

STRATEGIES = ("allreduce", "hogwild", "parameter_server")


def select_sparse_tables(config: Config, model: Model, task: Task, run: RunInfo) -> None:
    """Set `model.parameters.tables`, and log what makes a step's cost depend on a table's size.

    Raises:
        ConfigError: The optimizer needs sparse gradients, but a setting makes them dense.
    """
    parameters = model.parameters
    uses = _find_uses(model)
    sparse = {}
    costs: dict[str, list[str]] = {}
    for name, slot in parameters.slots.items():
        if (use := uses.get(name)) is None:
            continue
        cause = _find_run_obstacle(config, run) or _find_table_obstacle(config, use)
        if not cause and task.through_steps(model) is not model:
            cause = "task.name"
        if not cause and find_configuring_layer(model) is None:
            cause = _find_optimizer_obstacle(config.optim, slot.spec)
        if cause and not use.is_tied and issubclass(config.optim.chosen, SparseAdam):
            raise ConfigError(
                f"sparse_adam requires sparse gradients, but they are dense because of {cause}",
                where=name,
                setting="optim.name",
                remedy='change that, or set optim.name = "adam" or "adagrad"',
                agreed=True,
            )
        if not cause:
            sparse[name] = slot
        if cause := cause or _find_other_cost(config, use):
            costs.setdefault(cause, []).append(name)
    for cause, names in costs.items():
        logger.info(describe_dense_cost(names, cause))
    parameters.tables = SparseTables(sparse, parameters.length)
    is_linear = config.optim.name == "sgd" and not config.optim.clip_norm
    parameters.tables.coalesces = not (is_linear and config.sync.strategy == "hogwild")


def _find_uses(model: Model) -> dict[str, TableUse]:
    uses = {}
    for layer in model.layers:
        if layer.kind == TORCH and hasattr(layer, "module"):
            from mpidl.adapter.binding.tables import find_sparse_embeddings

            for name, use in find_sparse_embeddings(layer.module, model.parameters.dtype).items():
                uses[f"{layer.name}.{name}"] = use
    return uses


def _find_run_obstacle(config: Config, run: RunInfo) -> str:
    """Return the setting that requires dense gradients for all tables, or ""."""
    sync = config.sync
    compression = getattr(sync.options, "compression", None)
    obstacles = {
        "the GPU backend": not run.host_memory or run.mixed,
        f'sync.strategy = "{sync.strategy}"': sync.strategy not in STRATEGIES,
        "sync.compression": compression is not None and compression.name != "none",
        'train.precision = "float16"': run.precision == "float16",
        "[parallel]": run.parts > 1,
        "[privacy]": run.private,
    }
    for option in ("masked", "noise_scale", "delay_compensation"):
        obstacles[f"sync.{option}"] = bool(getattr(sync.options, option, False))
    return next((cause for cause, applies in obstacles.items() if applies), "")


def _find_table_obstacle(config: Config, use: TableUse) -> str:
    if use.is_tied:
        return "a tied weight"
    if config.sync.strategy != "parameter_server":
        return ""
    if use.is_compiled or getattr(config.model.options, "compile", False):
        return "compiled code"
    return _find_other_cost(config, use)


def _find_optimizer_obstacle(optim: OptimConfig, spec: ParameterSpec) -> str:
    """Return the setting with which the optimizer changes rows that have no gradient, or ""."""
    groups = (changes for names, _, changes in optim.read_groups() if is_selected(spec, names))
    options = replace(optim.options, **next(groups, {}))
    if optim.changes_momentum and not issubclass(optim.chosen, SparseAdam):
        return "optim.one_cycle.cycle_momentum"
    # A subclass may have another update rule, so it does not inherit the claim.
    option = optim.chosen.dense_option(options) if "dense_option" in vars(optim.chosen) else "name"
    if option == "name":
        return f'optim.name = "{optim.name}"'
    return f"optim.{option} = {getattr(options, option)}" if option else ""


def _find_other_cost(config: Config, use: TableUse) -> str:
    """Return what processes a whole table in each step even if its gradient is sparse, or ""."""
    if use.is_copied:
        return "parameters of different dtypes"
    if use.is_renormalized and config.sync.strategy != "hogwild":
        return "max_norm"
    return "optim.ema" if config.optim.ema else ""
