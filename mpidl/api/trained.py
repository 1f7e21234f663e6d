"""Single-rank prediction and evaluation on arrays, DataFrames and files, used by `Run`."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sized
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.api.inputs.arrays import FEATURES, Features, is_frame, read_features
from mpidl.api.inputs.datasets import open_object
from mpidl.api.inputs.labeled import (
    AS_DICT,
    LabeledSamples,
    expects_axes,
    is_xarray_dataset,
)
from mpidl.api.inputs.labels import LABEL, TYPE, Coding, read_labels, typed
from mpidl.api.inputs.samples import Pair, check_complete, take_column
from mpidl.comm.context import Context
from mpidl.data.custom.names import names_dataset, offer_objects
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import split_ranges
from mpidl.data.sources.source import NO_ROLES, Roles, Source
from mpidl.errors import ConfigError, DataError, MpidlError, ShapeError
from mpidl.inference.inputs.datasets import DataChoice, DatasetSamples
from mpidl.inference.inputs.opener import ModelOpener
from mpidl.inference.inputs.samples import (
    RawSamples,
    SampleSource,
    as_trained,
    follow_samples,
    open_raw,
    open_samples,
)
from mpidl.inference.jobs.arrays import batch_size
from mpidl.inference.outputs import Passed
from mpidl.inference.predict import Predictor
from mpidl.inference.results.grids import OutputGrids
from mpidl.log import logger
from mpidl.modeling.by_name import gather_fields, has_named_columns
from mpidl.modeling.history.ranges import NO_RANGES, RangeWatch
from mpidl.modeling.units import split_complex
from mpidl.report.stored import RANGES
from mpidl.task import FieldSpec, InputSpec


def coding_of(spec: InputSpec) -> Coding:
    """Return the label encoding of a trained model."""
    if spec.target.classes is None:
        return Coding(real=spec.task != "multilabel")
    names = spec.target.class_names
    return Coding(classes=tuple(_typed_names(spec).tolist()) if names else ())


def _typed_names(spec: InputSpec) -> NDArray[Any]:
    """Return the class labels with their original Python type."""
    names, (label,) = spec.target.class_names or (), spec.target.fields
    return typed(names, str((label.reference or {}).get(TYPE, "str")))


class Trained:
    """A trained model that is used by one rank, independently of other ranks.

    Args:
        path: A checkpoint, or the folder of a run.
        context: A single-rank context.
    """

    def __init__(self, path: Path, context: Context) -> None:
        self._context = context
        self.predictor = Predictor(path, context)
        self.spec = self.predictor.spec
        self._ranges = RANGES.read_beside(self.predictor.path)  # None after the one warning
        self._opener = ModelOpener(self.predictor, context)
        self._has_compared_axes = False

    @property
    def classes(self) -> NDArray[Any] | None:
        """Return the class labels in the order of their probabilities, or None."""
        count = self.spec.target.classes
        if count is None or self.predictor.task.gives_tokens:
            return None
        return _typed_names(self.spec) if self.spec.target.class_names else np.arange(count)

    def predict(self, x: Any) -> dict[str, NDArray[Any]]:
        """Return all predictions of the task by name, as arrays (n, ...)."""
        if _is_empty(x):
            self.predictor.follow({field.name: field.shape for field in self.spec.features})
            return self.predictor.task.predictions(
                np.empty((0, *self.predictor.shape), self.predictor.task.dtype)
            )
        with self._opening(Pair(x, None), scored=False) as samples:
            grids = OutputGrids(self.predictor.task, samples.grids)
            watch = RangeWatch(self.predictor.task, self._ranges or NO_RANGES)
            pieces = []
            for passed in self._pass(samples):
                watch.add(passed.arrays)
                pieces.append(grids.restore(passed.predictions))
        if watch.warn(self._context):
            self._ranges = None
        return {name: np.concatenate([piece[name] for piece in pieces]) for name in pieces[0]}

    def gradient(self, x: Any, dy: ArrayLike) -> Any:
        """Implement `Run.gradient`."""
        from mpidl.inference.trained_model import TrainedModel

        model = TrainedModel(self.predictor)
        if _has_channels_first(tuple(getattr(x, "shape", ()))[1:], self.spec.features[0].shape):
            return np.moveaxis(model.gradient(np.moveaxis(np.asarray(x), 1, -1), dy), -1, 1)
        return model.gradient(x, dy)

    def predict_custom(self, x: Any, objects: Mapping[str, Any]) -> Any:
        """Predict with a module that has its own `training_step`; return an array or a dict.

        Args:
            objects: The Python objects that were passed to `fit` in this process.
        """
        from mpidl.inference.custom.data import open_batches
        from mpidl.inference.jobs.steps import StepWork
        from mpidl.inference.runner import VALUE

        if _is_empty(x):  # only a call of the module would show the form of its outputs
            return np.empty(0, np.float32)
        choice = _choose(Pair(x, None))
        with (
            _collate_of(objects),
            open_batches(self.predictor, choice, self._context, scored=False) as source,
        ):
            outputs = StepWork(self.predictor, source, where=choice.name).compute_all()
        return outputs[VALUE] if outputs.keys() == {VALUE} else outputs

    def evaluate(self, pair: Pair, objects: Mapping[str, Any] | None = None) -> dict[str, float]:
        """Return the loss and metrics on the labeled samples in `pair`."""
        if self.predictor.is_custom:
            from mpidl.inference.custom.data import evaluate_custom

            with _collate_of(objects or {}):
                return evaluate_custom(self.predictor, _choose(pair), self._context).record()
        with self._opening(pair, scored=True) as samples:
            predictor = self.predictor
            task = predictor.task
            loss = task.loss_of_evaluation(predictor.build_loss(predictor.scoring_ops))
            sums = np.zeros(task.sums)
            for passed in self._pass(samples):
                for _, scored in passed.score(loss):
                    task.add(sums, scored)
            return task.evaluation(sums).record()

    def _pass(self, samples: SampleSource) -> Iterator[Passed]:
        """Yield the batches that `mpidl predict` and `mpidl evaluate` would run."""
        for low, high in split_ranges([(0, len(samples))], batch_size(self.predictor)):
            yield Passed(self.predictor, samples.read(low, high), first=low)

    @contextmanager
    def _opening(self, pair: Pair, *, scored: bool) -> Iterator[SampleSource]:
        """Yield the samples. A raw file first passes through the model's function of --open."""
        with ExitStack() as resources:
            if isinstance(pair.x, str | Path) and not names_dataset(pair.x):
                (path,) = resources.enter_context(self._opener.opening([Path(pair.x)]))
                pair = Pair(path, pair.y)
            open_pair = self._open_xarray if is_xarray_dataset(pair.x) else self._open
            yield resources.enter_context(closing(open_pair(pair, scored=scored)))

    def _open_xarray(self, pair: Pair, *, scored: bool) -> SampleSource:
        """Open a Dataset by its axes, or as a dict if the model's release and defaults do so."""
        if expects_axes(self.spec, self.predictor.config.defaults):
            return self._open_by_axes(pair, scored=scored)
        try:
            samples = self._open(pair, scored=scored)
        except DataError:
            with suppress(DataError):
                return self._open_by_axes(pair, scored=scored)
            raise
        if self.spec.grids and not self._has_compared_axes:
            self._has_compared_axes = True
            with suppress(MpidlError):
                path, _ = LabeledSamples(pair.x, None, {}).as_file(coding_of(self.spec))
                expected = open_raw([path], self.predictor.task, loud=False).read(0, 1)
                actual = samples.read(0, 1)
                names = [field.name for field in self.spec.features]
                if not all(np.allclose(actual[n], expected[n], atol=0) for n in names):
                    logger.warning(AS_DICT)
        return samples

    def _open_by_axes(self, pair: Pair, *, scored: bool) -> SampleSource:
        self.predictor.follow({field.name: field.shape for field in self.spec.features})
        labeled = LabeledSamples(*pair, as_trained(self.spec, {}))
        return self._open_file(*labeled.as_file(coding_of(self.spec)), scored=scored)

    def _open_file(self, path: Path, options: Mapping[str, Any], *, scored: bool) -> SampleSource:
        follow_samples(self.predictor, [path], self._context, options)
        task = self.predictor.task
        return open_samples([path], task, self._context, scored=scored, options=options)

    def _open(self, pair: Pair, *, scored: bool) -> SampleSource:
        """Open the samples in the form that the model expects.

        Raises:
            DataError: The samples do not match the model.
        """
        predictor, context = self.predictor, self._context
        # An earlier call may have adapted the model to files of another grid size.
        predictor.follow({field.name: field.shape for field in self.spec.features})
        if names_dataset(pair.x) or (pair.y is None and _is_torch_dataset(pair.x)):
            config, choice = predictor.config, _choose(pair)
            return DatasetSamples(config, predictor.task, choice, context, scored=scored)
        if isinstance(pair.x, Path):
            options = {"label": pair.y} if isinstance(pair.y, str) else {}
            return self._open_file(pair.x, options, scored=scored)
        task = predictor.task
        stored = self._table_roles()
        x, y = take_column(pair)
        integers = task.gives_tokens or self.spec.apart
        is_table = bool(stored.known) and is_frame(x)  # which the table reader parses
        has_one_array = isinstance(x, Mapping) and len(x) == len(self.spec.features) == 1
        if not (is_table or has_one_array) and has_named_columns(self.spec, self.spec.features, x):
            x = gather_fields(self.spec, self.spec.features, x)
        x = self._without_complex(x)
        features = read_features(x, stored.known, tokens=integers, stored=stored)
        remedy = 'train the model with missing="mean", or leave such samples out'
        check_complete(features, None, missing=bool(self.spec.missing), remedy=remedy)
        arrays = self._fitting(features)
        if scored and y is None and self.spec.target.fields:
            raise DataError("there are no labels", where="y", remedy="give a label for each sample")
        if scored and y is not None:
            arrays[self._label()] = coding_of(self.spec).encode(read_labels(y))
        lengths = {len(array) for array in arrays.values()}
        if len(lengths) > 1:
            what = "x and y have different numbers of samples"
            raise DataError(what, where="x, y", remedy="give a label for each sample")
        if lengths == {0}:
            raise DataError("has no samples", where="x", remedy="give some")
        source = Source(
            lengths.pop(),
            lambda start, stop: {name: array[start:stop] for name, array in arrays.items()},
            {
                name: {"role": "label"}
                if name == self._label()
                else {"role": "feature", "columns": features.columns.get(FEATURES, ())}
                for name in arrays
            },
        )
        return RawSamples(source, predictor.task, "x", scored=scored)

    def _table_roles(self) -> Roles:
        """Return the column names and types of the table that the model was trained on."""
        if not any(field.columns for field in self.spec.features):
            return NO_ROLES
        stored = as_trained(self.spec, {})
        return Roles(known=stored["known"], plan=stored["plan"], training=stored["training"])

    def _label(self) -> str:
        return next((field.name for field in self.spec.target.fields), LABEL)

    def _fitting(self, features: Features) -> Arrays:
        """Rename and reshape the arrays to match the model's input fields."""
        given = features.arrays
        wanted = self.spec.features
        if len(wanted) == 1 and len(given) == 1:
            given = {wanted[0].name: next(iter(given.values()))}
        for field in wanted:
            if field.name not in given:
                remedy = f"give x={{{field.name!r}: ..., ...}}"
                raise DataError(
                    f"x has no field {field.name!r}, which the model needs",
                    where="x",
                    column=field.name,
                    remedy=remedy,
                )
        if features.columns:  # which are compared by their names
            return {field.name: given[field.name] for field in wanted}
        shapes = {field.name: given[field.name].shape[1:] for field in wanted}
        for field in wanted:
            if _has_channels_first(shapes[field.name], field.shape):
                shapes[field.name] = field.shape
        first = self.spec.gridded_features[0]
        if self.spec.apart or len(shapes[first.name]) == len(first.shape):
            self._follow(shapes)
        fields = self.predictor.spec.features
        return {field.name: _shaped(given[field.name], field) for field in fields}

    def _follow(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Adapt the model to the grid size of arrays."""
        # `read_features` has given each number an axis.
        numbers = {field.name: () for field in self.spec.features if not field.shape}
        try:
            self.predictor.follow({**shapes, **numbers})
        except (ConfigError, ShapeError) as error:
            first = self.spec.gridded_features[0]
            raise DataError(
                f"the samples have shape {shapes[first.name]}, but the model takes {first.shape}",
                where="x",
                remedy=f"give samples of that shape ({error.what})",
            ) from error

    def _without_complex(self, x: object) -> object:
        """Return `x` with its complex arrays in the form in which a dataset stores them."""

        def convert(value: object, field: FieldSpec | None) -> object:
            if field and isinstance(value, np.ndarray) and value.dtype.kind == "c":
                return split_complex(value, field)
            return value

        fields = {field.name: field for field in self.spec.features}
        if isinstance(x, Mapping):
            return {name: convert(value, fields.get(name)) for name, value in x.items()}
        return convert(x, self.spec.features[0])


def _is_empty(x: object) -> bool:
    """Return whether `x` is an array, a table, a list or a dict of these, without samples."""
    if isinstance(x, Mapping):
        return bool(x) and all(map(_is_empty, x.values()))
    if isinstance(shape := getattr(x, "shape", None), tuple):
        return shape[:1] == (0,)
    return isinstance(x, Sized) and not isinstance(x, str) and not len(x)


def _has_channels_first(actual: tuple[int, ...], wanted: tuple[int, ...]) -> bool:
    return actual != wanted and len(actual) == 3 and (*actual[1:], actual[0]) == wanted


def _is_torch_dataset(x: Any) -> bool:
    data = sys.modules.get("torch.utils.data")
    return data is not None and isinstance(x, data.Dataset)


def _choose(pair: Pair) -> DataChoice:
    """Return the dataset for an argument of `predict` or `evaluate`."""
    if isinstance(pair.x, str | Path | int):
        return DataChoice(str(pair.x))
    dataset = open_object(pair.x, pair.y, "test")
    if not len(dataset):
        raise DataError("has no samples", where="x", remedy="give some")
    return DataChoice(dataset.name, dataset=dataset)


def _collate_of(objects: Mapping[str, Any]) -> AbstractContextManager[None]:
    return offer_objects({key: value for key, value in objects.items() if key == "data.collate"})


def _shaped(array: NDArray[Any], field: FieldSpec) -> NDArray[Any]:
    """Return samples in the model's input shape, transposing channels-first images.

    Raises:
        DataError: The samples have a different shape.
    """
    actual, wanted = array.shape[1:], field.shape
    if actual == wanted:
        return array
    if actual == (1,) and wanted == ():
        return array[:, 0]
    if _has_channels_first(actual, wanted):
        return np.moveaxis(array, 1, -1)
    is_single_sample = array.shape in (wanted, (*wanted, 1))
    raise DataError(
        f"the samples have shape {actual}, but the model takes {wanted}",
        where="x",
        remedy="for a single sample give x[None]"
        if is_single_sample
        else "give samples of that shape",
    )
