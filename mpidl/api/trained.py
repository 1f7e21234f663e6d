"""Single-rank prediction and evaluation on arrays, DataFrames and files, used by `Run`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.api.inputs.arrays import FEATURES, Features, fetch_values, is_frame, read_features
from mpidl.api.inputs.datasets import open_object
from mpidl.api.inputs.labeled import (
    expects_axes,
    is_xarray_dataset,
)
from mpidl.api.inputs.labels import LABEL, read_labels
from mpidl.api.inputs.named import (
    GivenFile,
    as_dataset,
    as_file,
    as_labeled_file,
    coding_of,
    list_typed_classes,
)
from mpidl.api.inputs.samples import Pair, check_complete, take_column
from mpidl.assembly.by_name import (
    compare_labeled_grids,
    has_channels_first,
    has_named_columns,
    read_arrays,
)
from mpidl.assembly.history.ranges import RangeWatch
from mpidl.base.log import WarningText, logger, merge_notes
from mpidl.comm.context import Context
from mpidl.data.custom.names import names_dataset, offer_objects
from mpidl.data.schema.field import Arrays, is_cut
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.ranges import split_ranges
from mpidl.data.sources.source import NO_ROLES, Roles, Source
from mpidl.errors import ConfigError, DataError, MpidlError, ShapeError
from mpidl.inference.custom.arrays import StepArrays
from mpidl.inference.inputs.datasets import DataChoice, DatasetSamples
from mpidl.inference.inputs.entrance import ModelOpener, NewInput, open_new, watch_ranges
from mpidl.inference.inputs.samples import (
    RawSamples,
    SampleSource,
    as_trained,
    is_dataset,
)
from mpidl.inference.jobs.arrays import enlarge_batch
from mpidl.inference.outputs import Passed
from mpidl.inference.predict import Predictor
from mpidl.inference.results.grids import OutputGrids
from mpidl.nn import Loss
from mpidl.task import FieldSpec, InputSpec
from mpidl.task.limit_counts import BEYOND_LIMITS, refuse_many_beyond
from mpidl.task.spec import reading_spec

if TYPE_CHECKING:
    from mpidl.assembly.custom.batches import BatchSource

T = TypeVar("T")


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
        self._watch = watch_ranges(self.predictor, context)  # None after the one warning
        self._opener = ModelOpener(self.spec, context)
        self._step_arrays = StepArrays(self.spec)

    @property
    def classes(self) -> NDArray[Any] | None:
        """Return the class labels in the order of their probabilities, or None."""
        count = self.spec.target.classes
        if count is None or self.predictor.task.gives_tokens:
            return None
        return list_typed_classes(self.spec) if self.spec.target.class_names else np.arange(count)

    def predict(self, x: Any) -> dict[str, NDArray[Any]]:
        """Return all predictions of the task by name, as arrays (n, ...)."""
        if _is_empty(x):
            self.predictor.follow({field.name: field.shape for field in self.spec.features})
            return self.predictor.task.predictions(
                np.empty((0, *self.predictor.shape), self.predictor.task.dtype)
            )
        with self._opening(Pair(x, None), scored=False) as samples:
            grids = OutputGrids(self.predictor.task, samples.grids)
            pieces = [grids.restore(passed.predictions) for passed in self._pass(samples)]
        columns = {name: np.concatenate([piece[name] for piece in pieces]) for name in pieces[0]}
        if samples.grids and (dataset := as_dataset(x, self.spec)) is not None:
            dims = tuple(map(str, dataset[self.spec.features[0].name].dims))
            columns = {name: _follow_axes(name, columns[name], grids, dims) for name in columns}
        return columns

    def gradient(self, x: Any, dy: ArrayLike) -> Any:
        """Implement `Run.gradient`."""
        from mpidl.inference.trained_model import TrainedModel

        model = TrainedModel(self.predictor)
        if has_channels_first(tuple(getattr(x, "shape", ()))[1:], self.spec.features[0].shape):
            return np.moveaxis(model.gradient(np.moveaxis(np.asarray(x), 1, -1), dy), -1, 1)
        return model.gradient(x, dy)

    def predict_custom(self, x: Any, objects: Mapping[str, Any]) -> Any:
        """Predict with a module that has its own `training_step`; return an array or a dict.

        Args:
            objects: The Python objects that were passed to `fit` in this process.
        """
        from mpidl.inference.jobs.steps import StepWork
        from mpidl.inference.runner import VALUE

        if _is_empty(x):  # only a call of the module would show the form of its outputs
            return np.empty(0, np.float32)

        def predict(source: BatchSource, choice: DataChoice) -> dict[str, Any]:
            work = StepWork(self.predictor, source, where=choice.name)
            with self._watching() as watch:
                work.set_watch(watch)
                return work.compute_all()

        with _collate_of(objects):
            outputs = self._run_step(predict, Pair(x, None), scored=False)
        return outputs[VALUE] if outputs.keys() == {VALUE} else outputs

    def evaluate(self, pair: Pair, objects: Mapping[str, Any] | None = None) -> dict[str, float]:
        """Return the loss and metrics on the labeled samples in `pair`."""
        if self.predictor.is_custom:
            with _collate_of(objects or {}):
                return self._run_step(self._evaluate_step, pair, scored=True)
        with self._opening(pair, scored=True) as samples:
            predictor = self.predictor
            task = predictor.task
            loss = task.loss_of_evaluation(predictor.build_loss(predictor.scoring_ops))
            sums = np.zeros(task.sums)
            for passed in self._pass(samples, loss):
                for _, scored in passed.score(loss):
                    task.add(sums, scored)
            if not sums[1]:
                raise DataError("no sample has a label", where="y", remedy="give some labels")
            result = task.evaluation(sums)
        if (beyond := result.details.get(BEYOND_LIMITS)) is None:
            return result.record()
        refuse_many_beyond(beyond, "the labels")
        return result.record() | {BEYOND_LIMITS: sum(n["beyond"] for n in beyond.values())}

    def _evaluate_step(self, source: BatchSource, choice: DataChoice) -> dict[str, float]:
        from mpidl.inference.custom.data import evaluate_batches

        with self._watching() as source.watch:
            return evaluate_batches(self.predictor, source, "", self._context).record()

    def _run_step(
        self, run: Callable[[BatchSource, DataChoice], T], pair: Pair, *, scored: bool
    ) -> T:
        """Run a custom step on the values as they are, or else on its trained fields."""
        from mpidl.inference.custom.data import RawBatches, open_batches

        def run_file(file: GivenFile) -> T:
            with self._open_new(file, scored=scored) as opened:
                name = str(file.path)
                batches = RawBatches(self.predictor.config, cast(Source, opened.source), name)
                return run(cast("BatchSource", batches), DataChoice(name))

        def run_values(x: Any, y: Any) -> T:
            if isinstance(x, Mapping) and not is_xarray_dataset(x):
                x = self._step_arrays.complete(x)
            choice = _choose(Pair(x, y))
            with (
                self._step_arrays.explaining(x),
                open_batches(self.predictor, choice, self._context, scored=scored) as source,
            ):
                result = run(source, choice)
            with self._watching() as watch:
                if watch:
                    watch.add(self._step_arrays.read(x))
            return result

        spec, (x, y) = reading_spec(self.spec), pair
        if self.spec.step_data and _is_raw_file(x):
            return run_file(cast(GivenFile, as_file(pair, spec)))
        try:
            return run_values(x, y)
        except MpidlError as error:
            if not self.spec.step_data or isinstance(x, str | Path | int):
                raise
            first = error
        try:
            if file := as_file(pair, spec):
                return run_file(file)
            if fields := _as_fields(pair, spec):
                return run_values(fields, None)
        except (DataError, ShapeError):
            raise
        except MpidlError as error:
            what = f"{error.what}\n  with the values as they were given: {first.what}"
            raise error.replace(what=what) from error
        raise first

    @contextmanager
    def _watching(self) -> Iterator[RangeWatch | None]:
        """Yield a counter of the inputs outside their training range, and then warn of them."""
        watch = RangeWatch(self.predictor.task, self._watch.ranges) if self._watch else None
        yield watch
        if watch and watch.warn(self._context):
            self._watch = None

    def _pass(self, samples: SampleSource, loss: Loss | None = None) -> Iterator[Passed]:
        """Yield the batches of all samples."""
        batch = enlarge_batch(self.predictor, loss)
        with self._watching() as watch:
            for low, high in split_ranges([(0, len(samples))], batch):
                arrays = samples.read(low, high)
                if watch:
                    watch.add(arrays)
                yield Passed(self.predictor, arrays, first=low)

    @contextmanager
    def _open_new(self, file: GivenFile, *, scored: bool) -> Iterator[NewInput]:
        options, opener = file.options, self._opener
        with open_new(
            self.predictor, [file.path], self._context, options, scored=scored, function=opener
        ) as opened:
            yield opened

    @contextmanager
    def _opening(self, pair: Pair, *, scored: bool) -> Iterator[SampleSource]:
        """Yield the samples in the form that a built-in task expects.

        Raises:
            DataError: The samples do not match the model.
        """
        predictor, spec, (x, y) = self.predictor, self.spec, pair
        # An earlier call may have adapted the model to files of another grid size.
        predictor.follow({field.name: field.shape for field in spec.features})
        with ExitStack() as resources:

            def open_file(file: GivenFile) -> SampleSource:
                opening = self._open_new(file, scored=scored)
                return cast(SampleSource, resources.enter_context(opening).samples)

            if names_dataset(x) or (y is None and _is_torch_dataset(x)):
                choice = _choose(pair)
                samples = DatasetSamples(
                    predictor.config, predictor.task, choice, self._context, scored=scored
                )
                yield resources.enter_context(closing(samples))
            elif isinstance(x, str | Path):
                yield open_file(cast(GivenFile, as_file(pair, spec)))
            else:
                yield self._open_values(pair, open_file, scored=scored)

    def _open_values(
        self, pair: Pair, open_file: Callable[[GivenFile], SampleSource], *, scored: bool
    ) -> SampleSource:
        """Read named values like a file, unless the model knows no axes."""
        spec = self.spec
        is_whole = is_xarray_dataset(pair.x)
        has_axes = is_whole or bool(compare_labeled_grids(spec, pair.x).misordered)
        requires_axes = is_whole and expects_axes(spec)
        is_by_axes = has_axes and (expects_axes(spec) or spec.grids)
        try:
            if is_by_axes and (file := as_labeled_file(pair, spec)):
                return open_file(file)
        except DataError as error:
            if requires_axes or error.option == BY_POSITION:
                raise
        try:
            return self._open_by_position(pair, scored=scored)
        except DataError:
            is_series = is_frame(pair.x) and any(map(is_cut, spec.features))
            if is_series and (file := as_file(pair, spec)):
                return open_file(file)
            with suppress(DataError):
                if file := as_labeled_file(pair, spec):
                    return open_file(file)
            raise

    def _open_by_position(self, pair: Pair, *, scored: bool) -> SampleSource:
        """Open arrays, or a table of finished samples."""
        predictor = self.predictor
        x, y = take_column(pair)
        features = self._read_features(x)
        for note in merge_notes(features.notes):
            if isinstance(note, WarningText):
                logger.warning(note)
        remedy = 'train the model with missing="mean", or leave such samples out'
        check_complete(features, None, missing=bool(self.spec.missing), remedy=remedy)
        arrays = self._fitting(features)
        if scored and y is None and self.spec.target.fields:
            raise DataError("there are no labels", where="y", remedy="give a label for each sample")
        if scored and y is not None:
            arrays[self._label()] = coding_of(self.spec).encode(
                read_labels(y, self.spec.target.columns)
            )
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

    def _read_features(self, x: Any) -> Features:
        """Return the arrays under the names of the model's fields, with the dtypes of `fit`."""
        spec, stored = self.spec, self._table_roles()
        integers = self.predictor.task.gives_tokens or spec.apart
        if is_frame(x) and (stored.known or not has_named_columns(spec, spec.features, x)):
            features = read_features(x, stored.known, stored=stored)  # by the table reader
            return replace(features, arrays={spec.features[0].name: features.arrays[FEATURES]})
        if isinstance(x, Mapping):
            is_sole = len(x) == len(spec.features) == 1
            x = {spec.features[0].name if is_sole else str(key): fetch_values(x[key]) for key in x}
        try:
            arrays = read_arrays(spec, fetch_values(x), spec.features, is_lenient=True)
        except ShapeError as error:
            raise DataError(
                error.what, where="x", column=error.column, remedy=error.remedy
            ) from None
        return read_features(arrays, tokens=integers)

    def _table_roles(self) -> Roles:
        """Return the column names and types of the table that the model was trained on."""
        if not any(field.columns for field in self.spec.features):
            return NO_ROLES
        stored = as_trained(self.spec, {})
        return Roles(**{key: stored[key] for key in ("missing", "known", "plan", "training")})

    def _label(self) -> str:
        return next((field.name for field in self.spec.target.fields), LABEL)

    def _fitting(self, features: Features) -> Arrays:
        """Return the arrays in the shapes of the model, which follows their grid size."""
        given = features.arrays
        if features.columns:  # which are compared by their names
            return dict(given)
        shapes = {name: array.shape[1:] for name, array in given.items()}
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


def _is_empty(x: object) -> bool:
    """Return whether `x` is an array, a table, a list or a dict of these, without samples."""
    if isinstance(x, Mapping):
        return bool(x) and all(map(_is_empty, x.values()))
    if isinstance(shape := getattr(x, "shape", None), tuple):
        return shape[:1] == (0,)
    return isinstance(x, Sized) and not isinstance(x, str) and not len(x)


def _follow_axes(
    name: str, output: NDArray[Any], grids: OutputGrids, dims: tuple[str, ...]
) -> NDArray[Any]:
    """Return an output with the order of axes of a DataArray, which callers compare it with."""
    names = grids.describe(name, output.shape[1:]).names
    shared = [axis for axis in names if axis in dims]
    ordered = sorted(shared, key=dims.index)
    if ordered == shared:
        return output
    logger.notice(
        f"x has the axes {', '.join(ordered)} instead of {', '.join(shared)}. It is transposed "
        "for the model, and the predictions have the axes of x"
    )
    sources = [1 + names.index(axis) for axis in ordered]
    return np.moveaxis(output, sources, [1 + names.index(axis) for axis in shared])


def _is_raw_file(x: object) -> bool:
    is_path = isinstance(x, str | Path) and not names_dataset(x) and Path(x).exists()
    return is_path and not is_dataset([Path(str(x))])


def _as_fields(pair: Pair, spec: InputSpec) -> dict[str, Any] | None:
    """Return an array, or a dict of a table's windows, under the names of a step's fields."""
    x, y = pair
    labels = [field.name for field in spec.target.fields]
    if isinstance(x, Mapping) and has_named_columns(spec, spec.features, x):
        arrays = read_arrays(spec, x, spec.features)
        fields = {f.name: arrays[f.name].astype(f.fill_array.dtype) for f in spec.features}
        fields |= {name: x[name] for name in labels if name in x}
    elif isinstance(x, Mapping) and y is not None:
        fields = dict(x)
    elif hasattr(x, "__array__") and not is_frame(x) and len(spec.features) == 1:
        fields = {spec.features[0].name: x}
    else:
        return None
    return fields if y is None else fields | dict.fromkeys(labels, y)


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
    """Return samples in the model's input shape.

    Raises:
        DataError: The samples have a different shape.
    """
    actual, wanted = array.shape[1:], field.shape
    if actual == wanted:
        return array
    if actual == (1,) and wanted == ():
        return array[:, 0]
    is_single_sample = array.shape in (wanted, (*wanted, 1))
    raise DataError(
        f"the samples have shape {actual}, but the model takes {wanted}",
        where="x",
        remedy="for a single sample give x[None]"
        if is_single_sample
        else "give samples of that shape",
    )
