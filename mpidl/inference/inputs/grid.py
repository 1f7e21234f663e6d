"""Lets a model take fields of the size that some samples have."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpidl.comm.context import Context
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import MpidlError
from mpidl.inference.inputs.samples import is_dataset, open_as_trained
from mpidl.inference.predict import Predictor
from mpidl.task import InputSpec

Shapes = dict[str, tuple[int, ...]]


def follow_samples(
    predictor: Predictor,
    paths: Sequence[Path],
    context: Context,
    options: Mapping[str, Any] | None = None,
) -> None:
    """Make a model ready for the samples in some files. Collective.

    Args:
        predictor: The model; where ranks divide it, it stays as it is.
        paths: A data set, or raw files.
        options: Options of `open_source`, for raw files.

    Raises:
        ShapeError: The samples have another size, and the model cannot take it.
    """
    if type(predictor) is not Predictor or len(predictor.task.input_shape) < 2:
        return
    look = f"looking at {', '.join(map(str, paths))}"
    shapes = context.on_root(lambda: _shapes(paths, predictor.spec, options or {}), look, Shapes)
    with context.fail_together(look):
        predictor.follow(shapes)


def _shapes(paths: Sequence[Path], spec: InputSpec, options: Mapping[str, Any]) -> Shapes:
    """The shapes of all fields; none where whoever reads the samples will say what is wrong."""
    with suppress(MpidlError, OSError):
        if is_dataset(paths):
            return {n: field.shape for n, field in load_manifest(paths[0]).fields.items()}
        fields = open_as_trained(paths, spec, options).fields
        return {name: field.shape for name, field in fields.items()}
    return {}
