"""Reads the samples of `Run.fit` like the earlier run's, and stores them with its knowledge."""

from __future__ import annotations

import math
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

from msgspec import structs

from mpidl.api.inputs.labeled import is_xarray_dataset
from mpidl.api.inputs.labels import Coding
from mpidl.api.inputs.named import as_dataset, as_file, coding_of
from mpidl.api.inputs.samples import Pair, SampleOptions, read_samples
from mpidl.assembly.by_name import check_labeled_values
from mpidl.base.log import route_messages
from mpidl.comm.context import Context
from mpidl.data.schema.column_units import check_units, list_units
from mpidl.data.schema.field import Field, Statistics, check_field_units
from mpidl.data.schema.grid_comparison import TRAINING_DATA
from mpidl.data.schema.manifest import Manifest
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.importers.planning.matching import fit_to_fields
from mpidl.inference.inputs.entrance import (
    ModelOpener,
    open_new,
)
from mpidl.task import FieldSpec, InputSpec


class TuningReader:
    """Reads each split of one call."""

    def __init__(self, spec: InputSpec, resources: ExitStack) -> None:
        self._spec = spec
        self._resources = resources
        self._opener = ModelOpener(spec, None)

    def read(self, pair: Pair, wish: SampleOptions, context: Context) -> tuple[Source, Coding]:
        """Replace `read_samples`. Collective."""
        if wish.tokens or (wish.coding is None and context.size > 1):  # the ranks must agree
            return read_samples(pair, wish, context)
        messages = nullcontext() if context.is_root else route_messages(None)
        with context.fail_together("reading x and y"), messages:
            source, coding = self._read_alone(pair, wish, context.alone())
            known = {n: spec for n, f in source.fields.items() if (spec := self._find(n, f))}
            check_field_units(source.fields, known, "x", TRAINING_DATA)
            check_units(list_units(source.plan), list_units(self._spec.plan), "x", TRAINING_DATA)
            return source, coding

    def _read_alone(
        self, pair: Pair, wish: SampleOptions, context: Context
    ) -> tuple[Source, Coding]:
        if not wish.reading:
            with suppress(DataError):
                if result := self._read_as_trained(pair):
                    return result
        try:
            source, coding = self._read_directly(pair, wish, context)
            for name, field in source.fields.items():
                known = self._find(name, field)
                if field.role == "feature" and source.samples and known:
                    _require_shape(field, known)
                    _require_categories(field, known)
        except DataError:
            if not wish.reading and (result := self._read_as_trained(pair)):  # or its error
                return result
            raise
        return source, coding

    def _read_directly(
        self, pair: Pair, wish: SampleOptions, context: Context
    ) -> tuple[Source, Coding]:
        x, y = pair
        if isinstance(x, str | Path):
            (x,) = self._resources.enter_context(self._opener.opening([Path(x)]))
        elif wish.uses_axes and (dataset := as_dataset(x, self._spec)) is not None:
            with suppress(DataError):
                return read_samples(Pair(dataset, y), wish, context)
        if not (wish.uses_axes and is_xarray_dataset(x)):
            check_labeled_values(self._spec, x, self._spec.features)
        return read_samples(Pair(x, y), wish, context)

    def _read_as_trained(self, pair: Pair) -> tuple[Source, Coding] | None:
        spec = self._spec
        is_scored = bool(spec.target.fields)
        if spec.plan is None or (file := as_file(pair, spec)) is None:
            return None
        paths, opener = [file.path], self._opener
        opening = open_new(spec, paths, None, file.options, scored=is_scored, function=opener)
        source = replace(cast(Source, self._resources.enter_context(opening).source), notes=())
        if names := spec.target.class_names:
            labels = {n: structs.replace(f, class_names=names) for n, f in source.labels.items()}
            source = fit_to_fields(source, labels, str(file.path))
        return source, coding_of(spec) if is_scored else Coding()

    def amend(self, manifest: Manifest) -> Manifest:
        """Return a manifest with the earlier normalization, columns and way to read new files."""
        fields = dict(manifest.fields)
        for name, field in manifest.fields.items():
            if known := self._find(name, field):
                fields[name] = _described_as(field, known)
        plan = manifest.plan
        if self._spec.plan:
            plan = structs.replace(plan or self._spec.plan, opener=self._spec.opener)
        return structs.replace(manifest, fields=fields, plan=plan)

    def _find(self, name: str, field: Field) -> FieldSpec | None:
        """Return the model's spec of a field, matched by name or as the only field of its role."""
        known = self._spec.features if field.role == "feature" else self._spec.target.fields
        matches = [spec for spec in known if spec.name == name]
        return next(iter(matches or (known if len(known) == 1 else ())), None)


def _require_shape(field: Field, spec: FieldSpec, *, agreed: bool = False) -> None:
    if field.shape != spec.shape:
        raise DataError(
            f"the samples have shape {field.shape}, but the model expects {spec.shape}",
            where="x" if field.role == "feature" else "y",
            remedy="give samples of that shape, or train a new model: mpidl.fit",
            agreed=agreed,
        )


def _require_categories(field: Field, spec: FieldSpec) -> None:
    for column, known in zip(field.columns, spec.columns, strict=False):
        if "=" in known and column.partition("=")[2] != known.partition("=")[2]:
            what = f"the input {column!r} would take the place of the model's {known!r}"
            raise DataError(what, where="x", remedy="use the categories of the training data")


def _described_as(field: Field, spec: FieldSpec) -> Field:
    """Return `field` with the columns, the mean and the standard deviation of the earlier model."""
    _require_shape(field, spec, agreed=True)
    # Without their columns, windows would count as gray images.
    if spec.columns and not field.columns:
        field = structs.replace(field, columns=spec.columns, reference=spec.reference)
    if field.statistics is None:
        return field
    spec = spec.without_log()
    center = spec.center or spec.mean
    means = center if len(center) > 1 else ()
    stds = spec.std if len(spec.std) > 1 else ()
    statistics = Statistics.with_checksum(
        math.fsum(center) / len(center), math.fsum(spec.std) / len(spec.std), means, stds
    )
    return structs.replace(field, statistics=statistics, missing=spec.missing or field.missing)
