"""Reads the input schema of a checkpoint, and adds what earlier releases did not store."""

from __future__ import annotations

import hashlib
from pathlib import Path

from msgspec.structs import replace

from mpidl.base.files.outages import ignoring_all_but_outages
from mpidl.checkpoint import Meta, read_input_spec
from mpidl.comm.context import Context
from mpidl.data.schema.manifest import NAME, load_manifest, parse_manifest, read_stored_manifest
from mpidl.data.schema.plan import OPEN, FilePlan
from mpidl.data.storage.described.origins_file import find_grids
from mpidl.errors import MpidlError
from mpidl.task.spec import InputSpec, StepData

_Dimensions = dict[str, tuple[str, ...]]


def find_ambiguous_plan(spec: InputSpec) -> FilePlan | None:
    """Return the stored options if they name axes of equal length, and the model has no grids."""
    files = spec.plan.files if spec.plan else None
    if spec.grids or files is None or not files.axes:
        return None
    return files if any(len({*shape}) < len(shape) for shape in files.shapes.values()) else None


def with_dimension_names(spec: InputSpec, meta: Meta, context: Context) -> InputSpec:
    """Add the dimensions of the training set, if they matter and it still exists. Collective."""
    if find_ambiguous_plan(spec) is None or not meta.origins:
        return spec

    def read() -> _Dimensions:
        for place in meta.origins[-1].data:
            with ignoring_all_but_outages(MpidlError, OSError):
                manifest = load_manifest(Path(place))
                if manifest.plan == spec.plan:
                    grids = find_grids(Path(place), manifest).fields
                    return {name: grid.names for name, grid in grids.items()}
        return {}

    return replace(spec, dimension_names=context.on_root(read, "reading the axes", _Dimensions))


def find_training_table(meta: Meta) -> StepData | None:
    """Describe the training table of a checkpoint up to 0.9.0, if its dataset is unchanged.

    Such a checkpoint has no column names, but it has the path and the SHA-256 of the manifest.
    """
    if not meta.origins or not meta.origins[-1].data:
        return None
    place, expected = next(iter(meta.origins[-1].data.items()))
    with ignoring_all_but_outages(MpidlError, OSError):
        stored = read_stored_manifest(place)
        if hashlib.sha256(stored).hexdigest() == expected:
            trained = StepData.of(parse_manifest(stored, Path(place, NAME)))
            return trained if trained.is_table else None
    return None


def read_trained_spec(meta: Meta, path: Path) -> InputSpec:
    """Return the input schema (`InputSpec`) of a checkpoint, with a fix for mpidl 0.3.0.

    In 0.3.0, `mpidl index` stored no reading plan (the options with which files are parsed).
    Without a plan, readers ignore the `valid_range` attribute, although such models were trained
    with out-of-range values replaced by the mean. These checkpoints therefore get an empty plan.
    Checkpoints from before 0.3.0 have no "plan" key, and are left unchanged.
    """
    spec = read_input_spec(meta, str(path))
    if spec.plan is None and spec.missing and "plan" in meta.inputs:
        return replace(spec, plan=OPEN)
    return spec
