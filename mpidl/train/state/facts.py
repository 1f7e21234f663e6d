"""Collects the facts of a training run that its checkpoints store for inference."""

from __future__ import annotations

from functools import partial

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.assembly.python_state import describe_module_call
from mpidl.base.log import logger
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.comm.context import Context
from mpidl.data.admission import readers_of
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.sources.grids.target_axes import link_target_axes
from mpidl.data.sources.layout.skipped_steps import SKIP
from mpidl.data.storage.described.origins_file import find_origins
from mpidl.task import InputSpec
from mpidl.task.spec import CUSTOM, StepData
from mpidl.train.assemble import Parts

BLOCK = 1 << 20  # windows whose times are unpacked at once
RARE = 0.1  # the largest fraction of the steps that can be missing rows
WHOLE_STEPS = 0.05  # relative tolerance, within which months have one length


def record_module_call(parts: Parts) -> ModuleCall | None:
    """Return how the run calls its PyTorch module; None for other models."""
    call = describe_module_call(parts.model)
    if call is None or parts.evaluator is None:
        return call
    return replace(call, validation_samples=len(parts.evaluator.reader))


def record_data_facts(parts: Parts, context: Context) -> InputSpec:
    """Return the run's `InputSpec` with the facts about its axes and windows. Collective."""
    spec = parts.task.spec
    if spec.task == CUSTOM:
        from mpidl.data.custom.reader import CustomReader

        if not isinstance(parts.data.train, CustomReader):
            step_data = StepData.of(parts.data.train.manifest)
            spec = replace(spec, step_data=step_data)
    if spec.grids:
        features = [field.name for field in spec.features]
        targets = [field.name for field in spec.target.fields]
        links = link_target_axes(spec.grids.fields, features, targets)
        data = parts.plan.config.data
        grids = replace(
            spec.grids,
            links=links,
            aligned_axes=data.aligned_axes,
            by_position=bool(data.by_position),
            has_one_region=parts.plan.config.model.name == "mlp",
        )
        spec = replace(spec, grids=grids)
    fields = parts.data.train.manifest.fields.values()
    ahead = max((int((field.reference or {}).get("ahead", 0)) for field in fields), default=0)
    if ahead and parts.private is None:  # nothing may be reported about private samples
        find = partial(_spans_long_steps, parts, ahead)
        spans = context.on_root(find, "reading the times of the samples", bool | None)
        if spans is not None:
            spec = replace(spec, spans_long_steps=spans)
    return spec


def _spans_long_steps(parts: Parts, ahead: int) -> bool | None:
    """Return whether a long step precedes a training label; None if the times are unknown."""
    for reader in readers_of(parts.data.train):
        plan = reader.manifest.plan
        series = plan.series if plan else None
        interval = (reader.manifest.grids or NO_GRIDS).step or (series.step if series else None)
        origins = find_origins(reader)
        if not (interval and origins and origins.times and origins.initial_times):
            return None
        before_gaps = []  # the last input time of each window that spans a long step
        for start in range(0, len(reader), BLOCK):
            samples = np.arange(start, min(start + BLOCK, len(reader)))
            initial = origins.initial_times.take(samples)
            leads = origins.times.take(samples) - initial
            is_long = leads > (ahead - 1 + SKIP) * interval
            if is_long.any() and not parts.plan.config.data.ignore_rare_gaps:
                return True
            steps = leads[is_long] / interval
            if not np.allclose(steps, np.rint(steps), rtol=WHOLE_STEPS):  # an adaptive time step
                return True
            before_gaps.append(initial[is_long] / interval)
        if not _are_rare(np.concatenate(before_gaps), len(reader), ahead):
            return True
    return False


def _are_rare(times: NDArray[np.float64], windows: int, ahead: int) -> bool:
    """Return whether long steps are few, and do not recur at equal distances as nights do.

    Args:
        times: The time of each window that spans a long step, in usual steps.
    """
    if len(times) > ahead * max(1, RARE * windows):
        return False
    distinct = np.unique(times)
    starts = distinct[np.diff(distinct, prepend=-np.inf) > ahead]  # `ahead` windows span each gap
    _, counts = np.unique(np.rint(np.diff(starts)), return_counts=True)
    return bool(counts.max(initial=0) < max(2, len(starts) / 3))


def log_grid_facts(spec: InputSpec, parts: Parts) -> None:
    """Log which input axes the outputs follow, and warn of unused `data.aligned_axes`."""
    data = parts.plan.config.data
    grids = spec.grids or NO_GRIDS
    followed: dict[str, str] = {}
    for link in grids.links or ():
        if link.is_same:
            name = grids.fields[link.target].names[link.target_axis]
            partner = grids.fields[link.feature].names[link.feature_axis]
            followed.setdefault(name, f"{name} follows {partner} of {link.feature}")
    if followed:
        logger.status(f"output axes: {', '.join(followed.values())}")
    if data.aligned_axes and data.by_position:
        logger.info("data.aligned_axes applies only to predictions, because of data.by_position")
    names = {name for grid in grids.fields.values() for name in grid.names if name}
    for name in sorted(set(data.aligned_axes or ()) - names):
        logger.routed_warning(
            f"{name!r} in data.aligned_axes has no effect: the dimensions of the training data are "
            f"{', '.join(sorted(names)) or 'unnamed'}"
        )
