"""Reads an `xarray.Dataset` of the calling program by its axes and names, like a NetCDF file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import structs
from numpy.typing import NDArray

from mpidl.api.inputs.labels import LABEL, Coding, read_labels
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.axes import auxiliary
from mpidl.data.sources.source import Roles, Source
from mpidl.errors import DataError
from mpidl.importers.common.variables import VariableOptions, choose_variables, describe_variables
from mpidl.importers.formats import open_source
from mpidl.importers.opener.conversion import convert_dataset, find_result_kind
from mpidl.importers.opener.file import FileResults, with_results
from mpidl.task import InputSpec

if TYPE_CHECKING:
    from xarray import Dataset


def is_xarray_dataset(x: object) -> bool:
    """Return whether `x` is an `xarray.Dataset`."""
    return find_result_kind(x) == "Dataset"


def _list_label_names(dataset: Dataset, y: object) -> list[str]:
    if isinstance(y, str):
        return [y]
    if isinstance(y, list) and all(isinstance(name, str) and name in dataset for name in y):
        return y if len(set(y)) == len(y) else []
    return []


def fails_as_dict(dataset: Dataset, y: Any) -> bool:
    """Return whether `fit` cannot take the first axis of each variable for the samples."""
    if isinstance(y, str) or any(item.dtype.kind not in "biufO" for item in dataset.values()):
        return True
    lengths = {item.shape[:1] for item in dataset.values()}
    if hasattr(y, "__len__"):
        lengths.add(tuple(getattr(y, "shape", ()))[:1] or (len(y),))
    return len(lengths) > 1 or () in lengths


def expects_axes(spec: InputSpec) -> bool:
    """Return whether a trained model reads a Dataset by its axes, even if a dict would fit."""
    return spec.plan is not None and any(array.axes for array in spec.plan.arrays.values())


class LabeledSamples:
    """A Dataset and its labels, which `y` names or holds.

    Args:
        options: Arguments of `open_source`.

    Attributes:
        labels: The labels to which the rules of `fit` apply, with the samples first. None if `y`
            names fields or several variables, which the importer reads.
    """

    def __init__(self, dataset: Dataset, y: Any, options: Mapping[str, Any]) -> None:
        self._options = options
        self.names = _list_label_names(dataset, y)
        self.labels: NDArray[Any] | None = None
        self._label_dims: tuple[str, ...] = ()
        if len(self.names) == 1 and self.names[0] in dataset and dataset[self.names[0]].ndim == 1:
            y = dataset[self.names[0]]
            dataset = dataset.drop_vars(set(self.names) & set(dataset.data_vars))
            self.names = []
        try:
            if hasattr(y, "reindex_like") and hasattr(y, "dims"):
                y = y.reindex_like(dataset)  # `assign` does not align along a stacked index
                labels = y if is_xarray_dataset(y) else y.to_dataset(name=LABEL)
                self.names = list(y) if labels is y else []
                added = [*labels, *(name for name in labels.coords if name not in dataset)]
                dataset = dataset.assign({name: labels[name].variable for name in added})
                dataset = dataset.set_coords([name for name in added if name in labels.coords])
            self._dataset = convert_dataset(dataset)
        except (TypeError, ValueError) as error:
            remedy = "give variables of numbers, and labels with the same coordinates"
            raise DataError(f"cannot be read: {error}", where="x", remedy=remedy) from error
        if y is not None and not self.names:
            self._take_labels(y)

    def _take_labels(self, y: Any) -> None:
        dataset = self._dataset
        dims = tuple(map(str, getattr(y, "dims", ())))
        known = {key: self._options[key] for key in ("plan", "training") if key in self._options}
        options = VariableOptions(self._options.get("dim") or (dims[0] if len(dims) == 1 else None))
        dim = choose_variables(dataset, Path("x"), Roles(**known), options).dim
        self.labels = read_labels(y.transpose(dim, ...).values if dim in dims else y)
        count = dataset.sizes.get(dim, 1)
        if dim is None or len(self.labels) != count or (dims and dim not in dims):
            raise DataError(
                f"x has {count:,} samples along {dim!r}, y has {len(self.labels):,}",
                where="x, y",
                remedy='give a label for each sample; reading={"dim": NAME} selects the dimension',
            )
        # A plain array has the axes of an input of its shape.
        orders = [dims] if dims else [item.dims for item in dataset.values() if dim in item.dims]
        self._label_dims = (dim,)
        for order in reversed(orders):
            others = [str(name) for name in order if name != dim]
            if tuple(dataset.sizes[name] for name in others) == self.labels.shape[1:]:
                self._label_dims = (dim, *others)

    def as_file(self, coding: Coding, name: str = LABEL) -> tuple[Path, dict[str, Any]]:
        """Return a path for the importers, and the arguments of `open_source` for the labels.

        Args:
            name: The name under which `labels` are added.
        """
        dataset = self._dataset
        options: dict[str, Any] = {"label": self.names} if self.names else {}
        if self.labels is not None:
            values = coding.encode(self.labels)
            dims = self._label_dims
            if len(dims) != values.ndim:
                dims = (dims[0], *(f"{LABEL}_axis_{axis}" for axis in range(1, values.ndim)))
            units = dataset[LABEL].attrs.get("units") if LABEL in dataset else None
            dataset = dataset.drop_vars([LABEL], errors="ignore")
            dataset = dataset.assign({name: (dims, values, {"units": units} if units else {})})
            options = {"label": [name], "dim": dims[0]}
        results = FileResults("Dataset", frozenset(map(str, dataset)), [lambda: dataset])
        return with_results("x", results), options

    def open(self, coding: Coding) -> Source:
        """Return the training samples. Each numeric variable but the labels is an input."""
        path, options = self.as_file(coding)
        plan = self._options.get("plan", OPEN)
        unused = {*options.get("label", ()), *auxiliary(describe_variables(self._dataset))}
        options["features"] = [
            name
            for name, item in self._dataset.items()
            if name not in unused and item.dims and item.dtype.kind in "biuf"
            if plan.array(name).kind not in ("drop", "id")
        ]
        source = open_source([path], **{**options, **self._options})
        plan = structs.replace(source.plan or OPEN, from_xarray=True)
        return replace(source, plan=plan, places=None)
