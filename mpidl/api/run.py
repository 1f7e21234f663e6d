"""The public functions `fit` and `load`, and the `Run` object that they return."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from threading import RLock
from typing import TYPE_CHECKING, Any, Unpack

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.api.inputs.labels import LABEL
from mpidl.api.inputs.samples import Pair
from mpidl.api.progress import notebook
from mpidl.api.rendering import python_errors
from mpidl.api.saved import About, copy_run, copy_run_once, look_at, read_records, wait_for_copy
from mpidl.api.settings import FitSettings
from mpidl.api.training import Records
from mpidl.base.files.lock import check_unlocked
from mpidl.base.files.paths import expand_path
from mpidl.base.log import logger
from mpidl.comm import launcher, mpi
from mpidl.comm.context import Context, current, single_rank
from mpidl.errors import CheckpointError, ConfigError
from mpidl.report.charts import plot_run
from mpidl.report.metrics import find_final_test, name_split
from mpidl.report.plot import check_plot
from mpidl.report.stored import COMPARISON
from mpidl.storage import Operation
from mpidl.task.metrics import describe_metrics
from mpidl.task.spec import CUSTOM_LOSS

if TYPE_CHECKING:
    from typing import Unpack

    from mpi4py import MPI as MPITypes
    from torch.nn import Module

    from mpidl.api.settings import FitSettings
    from mpidl.api.trained import Trained
    from mpidl.inference.predict import Predictor

ASIDE = {"kind", "seen", "sent_bytes", "epsilon", "lr", "split"}  # record keys that are not metrics
_loading = RLock()  # loading calls MPI, and changes the state of the process


class Run:
    """A trained model, together with the folder of its checkpoints, metrics and settings.

    `mpidl.fit` and `mpidl.load` return a `Run`. Predictions use the best checkpoint on the
    validation set, or the latest checkpoint if there is no validation set. Only `fit` is
    collective.

    Args:
        path: The run folder, or a checkpoint file.
        records: The run's metrics records (default: read from the folder).
        stopped: Whether training was interrupted.

    Attributes:
        path: The run folder, or a checkpoint file.
        stopped: Whether training was interrupted. Call `fit()` to resume it.

    Example:
        >>> import mpidl
        >>> x, y = [[-1.0], [1.0]] * 50, ["low", "high"] * 50
        >>> run = mpidl.fit(x, y, optim={"lr": 0.1}, epochs=5, verbose=False)
        >>> run.classes.tolist()
        ['high', 'low']
        >>> run.evaluate(x, y)["accuracy"]
        1.0
    """

    # Defaults of the class, because a pickled run may lack them
    _context: Context | None = None  # of the `comm` that was given to `fit`
    _has_warned = False  # that `module` is not the whole model

    def __init__(
        self, path: Path | str, *, records: Records | None = None, stopped: bool = False
    ) -> None:
        self._objects: Mapping[str, Any] = {}  # the datasets of the `fit` call, see `offer_objects`
        self._take(Path(path), records, stopped=stopped)

    def __getstate__(self) -> dict[str, object]:
        return {name: value for name, value in vars(self).items() if name != "_context"}

    def _take(self, path: Path, records: Records | None, *, stopped: bool) -> None:
        self.path = path
        self.stopped = stopped
        self._about: About = look_at(path)
        self._records = read_records(path) if records is None else records
        self._comparison = COMPARISON.read(path)
        self._trained: Trained | None = None
        self._has_warned = False

    # --- results and inference ---
    @property
    def settings(self) -> dict[str, Any]:
        """Return the settings that differ from the built-in defaults, as in a TOML file."""
        return copy.deepcopy(self._about.settings)

    @property
    def metrics(self) -> dict[str, list[float | None]]:
        """Return the loss and metrics by epoch as {name: values}, as for a DataFrame.

        There is a row for each evaluation of the validation set (`train.validate_epochs`) or,
        without one, for each epoch's last logged training batch.
        """
        rows = [record for record in self._records if record["kind"] == "evaluation"]
        if not rows:
            epochs: dict[int, dict[str, Any]] = {}
            for record in self._records:
                if record["kind"] in ("step", "callback"):
                    row = epochs.setdefault(record["epoch"], {})
                    row.update(record, epoch=record["epoch"] + 1)
                    if record["kind"] == "step":
                        row.pop("samples", None)
            rows = list(epochs.values())
        names = dict.fromkeys(["epoch", *(name for row in rows for name in row)] if rows else [])
        names = {name: None for name in names if name not in ASIDE}
        return {name: [row.get(name) for row in rows] for name in names}

    @property
    def test_metrics(self) -> dict[str, float]:
        """Return loss and metrics of the best checkpoint on the test set.

        Empty unless the run has finished and has both a validation set and a test set.
        """
        record = find_final_test(self._records) or {}
        other = ("kind", "step", "checkpoint", "checkpoint_step")
        return {name: value for name, value in record.items() if name not in other}

    @property
    def baselines(self) -> dict[str, Any]:
        """Return how the best checkpoint compares with simple baselines on the validation set.

        "verdict" is "beats", "ties" or "loses", and "warning" is True if no learning is evident.
        "best" names the best baseline by "metric". "model" has the model's metrics, and "scores"
        the metrics of each baseline. Empty if the run has not finished, or has no baselines.

        "result" has the verdict to publish: on the test set if there is one, against all kinds of
        baselines, and with intervals (docs/reference/baselines.md).
        """
        return self._comparison.record() if self._comparison else {}

    def _load(self) -> Trained:
        """Return the trained model, loading it on first use."""
        if self._trained is None:
            from mpidl.api.trained import Trained

            with _loading:
                self._trained = self._trained or Trained(self.path, single_rank())
        return self._trained

    @contextmanager
    def _using_model(self) -> Iterator[Trained]:
        """Give one thread the trained model within a `with` block."""
        with python_errors(single_rank=True):
            trained = self._load()
            with trained.predictor.loaded.lock:
                yield trained

    @property
    def predictor(self) -> Predictor:
        """Return the low-level `Predictor`, which gives raw outputs and activations."""
        with python_errors(single_rank=True):
            return self._load().predictor

    @property
    def module(self) -> Any:
        """Return the trained PyTorch module in evaluation mode, with the EMA weights if any.

        The module is on the GPU if there is one. It is only the network, and a warning says if
        that lacks a part of the model, such as the normalization. `to_torch` has all parts.

        Raises:
            ConfigError: The model is not a PyTorch module.
        """
        from mpidl.inference.export.preprocessing import list_outer_parts
        from mpidl.models.weights.module import refresh_module

        self._require_module(self.predictor, "Run.module")
        parts = list_outer_parts(self.predictor)
        if parts and not self._has_warned:
            self._has_warned = True
            logger.shared_warning(
                f"Run.module lacks {', '.join(parts)}; Run.to_torch() is the whole model"
            )
        return refresh_module(self.predictor.model).eval()

    def to_torch(self, *, grid: Sequence[int] | int | None = None) -> Module:
        """Return the whole model as a new PyTorch module, in evaluation mode.

        It takes one tensor of raw values for each input field, and returns values in the data's
        units, or class probabilities (docs/reference/export.md). A module with its own
        `training_step` is already whole, and is returned as it is.

        Args:
            grid: For a convolutional model, the points along each spatial axis, such as (36, 68)
                for a subdomain with its halo (default: the training grid).

        Raises:
            ConfigError: The model is not a PyTorch module, or has `data.tile` and no `grid`.
            ShapeError: The model does not support this grid.
        """
        from mpidl.inference.export.grid import resize_grid
        from mpidl.inference.predict import Predictor
        from mpidl.models.weights.module import refresh_module

        with python_errors(single_rank=True):
            predictor = Predictor(self.path, single_rank())  # the caller may change its module
            self._require_module(predictor, "Run.to_torch")
            if grid is not None:
                resize_grid(predictor.loaded, np.atleast_1d(grid).tolist())
            if predictor.is_custom:
                return refresh_module(predictor.model).eval()
            from mpidl.inference.export.whole_module import build_whole_module

            return build_whole_module(predictor.model, predictor.task)

    def _require_module(self, predictor: Predictor, where: str) -> None:
        from mpidl.models.weights.module import find_module_source

        if find_module_source(predictor.model) is None:
            raise ConfigError(
                f"the model {self.settings['model']['name']!r} is not a PyTorch module",
                where=where,
                remedy="use Run.predictor.model, or export the run to an .onnx file",
            )

    @property
    def classes(self) -> NDArray[Any] | None:
        """Return the class labels in the column order of `predict_proba`, or None."""
        return self._load().classes

    def predict(self, x: Any) -> Any:
        """Predict a class label or regression value for each sample.

        Args:
            x: Samples in any form that `fit` accepts: an array, a list, a DataFrame, a file or
                folder, a map-style dataset, or "data.py:NAME".

        Returns:
            (n,) classes or numbers, or (n, ...) for labels of that shape. With a custom step, the
            outputs of `predict_step`: an array (n, ...), or a list of n arrays if their size
            varies, or a dict of these. For the task `custom_loss`, the module's output, or a dict
            if it has several.

        Raises:
            DataError: The samples do not match the model.
        """
        with self._using_model() as trained:
            if trained.predictor.is_custom:
                return trained.predict_custom(x, self._objects)
            predictions = trained.predict(x)
            if trained.spec.task == CUSTOM_LOSS and len(predictions) > 1:
                return predictions
            name = next(name for name in predictions if name != "probability")
            classes = self.classes
            if name == LABEL and classes is not None:
                return np.asarray(classes[predictions[name]])
            return predictions[name]

    def predict_proba(self, x: Any) -> NDArray[np.float32]:
        """Return the class probabilities as an (n, classes) array, ordered like `classes`.

        Args:
            x: Samples in any form that `predict` accepts.

        Raises:
            ConfigError: The model does not predict classes.
            DataError: The samples do not fit the model.
        """
        with self._using_model() as trained:
            trained.predictor.reject_custom("take class probabilities from")
            predictions = trained.predict(x)
            if "probability" not in predictions:
                raise ConfigError(
                    "this model predicts numbers, not classes",
                    where="predict_proba",
                    remedy="call predict",
                )
            return predictions["probability"]

    def gradient(self, x: Any, dy: ArrayLike = 1.0) -> Any:
        """Return the gradient of `sum(dy * outputs)` with respect to raw inputs.

        The outputs are values in the data's units, or class probabilities. For repeated calls
        and for Jacobians, see `load_model`.

        Args:
            x: An array (n, ...), or arrays by field name.
            dy: The gradient of your objective with respect to the outputs. It is broadcast.
        """
        with self._using_model() as trained:
            return trained.gradient(x, dy)

    def evaluate(self, x: Any, y: Any = None) -> dict[str, float]:
        """Return the loss and metrics on labeled samples.

        Args:
            x: Samples in any form that `predict` accepts.
            y: Labels in any form that `fit` accepts.

        Raises:
            DataError: The samples or labels do not match the model.
        """
        with self._using_model() as trained:
            return trained.evaluate(Pair(x, y), self._objects)

    # --- further training ---
    def fit(
        self,
        x: Any = None,
        y: Any = None,
        *,
        epochs: int | None = None,
        test: Any = "auto",
        output: str | Path | None = None,
        verbose: bool = True,
        comm: MPITypes.Comm | None = None,
        **settings: Unpack[FitSettings],
    ) -> Run:
        """Resume training, or fine-tune on new samples. Under mpirun, all ranks must call it.

        Without `x`, the run resumes on its original data in its original folder, either to its
        planned end or for `epochs` more epochs. With `x`, a new run in a new folder starts from the
        current weights, and the original run is left unchanged.

        Args:
            x: New samples, in any form that `mpidl.fit` accepts.
            y: Labels of the new samples.
            epochs: Number of epochs; when resuming, the number of additional epochs.
            test: The test set, as for `mpidl.fit`.
            output: Folder of the new run.
            verbose: Show progress and notes. Warnings always appear.
            comm: The ranks that train; by default those of the previous `fit`.
            settings: Further arguments of `mpidl.fit`. Omitted settings keep their values.

        Returns:
            This object, updated to the newly trained model.
        """
        from mpidl.api.fitting import FitCall, go_on, learn

        given = {**settings, "epochs": epochs}
        continues = x is None and y is None
        objects = {k: v for k, v in self._objects.items() if continues or k == "data.collate"}
        folder = None if output is None else str(output)
        ranks = self._context if comm is None else comm
        call = FitCall(x, y, test, folder, verbose, given, objects, ranks)
        finished = go_on(call, self.path) if continues else learn(call, self.path)
        self._objects = finished.objects
        self._context = finished.context
        self._take(Path(finished.folder), finished.records, stopped=finished.stopped)
        return self

    # --- files ---
    def save(self, path: Path | str, *, overwrite: bool = False) -> Path:
        """Copy the run to another folder, which `mpidl.load` and all commands accept.

        Rank 0 writes the copy. Other ranks that call this method wait until it is complete.

        Args:
            path: The destination folder.
            overwrite: Replace an existing run at `path`.

        Returns:
            The destination folder.

        Raises:
            ConfigError: The destination already exists.
            RunLockError: A job is training in the destination folder.
        """
        target, context = Path(expand_path(str(path), "path")), self._context or current()
        with python_errors(single_rank=True):
            if context is None or context.is_root:
                check_unlocked(target)
            if context is None and launcher.size() > 1:
                copy_run_once(self.path, target, self._about, overwrite=overwrite)
            elif context is None or context.is_root:
                copy_run(self.path, target, self._about, overwrite=overwrite)
            else:
                wait_for_copy(self.path, target, self._about)
        return target

    def plot(self, path: Path | str | None = None) -> Path:
        """Plot the learning curves, and display them if in a notebook. Requires matplotlib.

        Args:
            path: A .png, .svg or .pdf file (default: training.png in the run folder).

        Returns:
            The path of the plot.
        """
        folder = self.path if self.path.is_dir() else self.path.parent
        file, context = Path(path or folder / "training.png"), self._context or current()
        if context is not None and not context.is_root:
            return file
        with python_errors(single_rank=True):
            if not self._records:
                remedy = "load the folder of the run, not a checkpoint"
                raise ConfigError("there are no metrics", file=self.path, remedy=remedy)
            check_plot(file)
            title = f"{self.settings['model']['name']}, {self.path}"
            with Operation():  # its only input is metrics.jsonl, which is not encrypted
                plot_run(self._records, file, title, self._metric(), self._comparison, folder)
        display = notebook()
        if display is not None and file.suffix == ".png":
            display.display(display.Image(filename=str(file)))
        return file

    def _metric(self) -> str:
        """Return the name of the first metric other than the loss, or "loss"."""
        aside = {"epoch", "step", "loss", "samples", "seconds"}
        return next((name for name in self.metrics if name not in aside), "loss")

    def __repr__(self) -> str:
        name, metrics = self.settings["model"]["name"], self.metrics
        lines = [f"{name} after {self._about.epoch} epoch(s), {self._about.step:,} steps"]
        if metrics.get("step"):
            known = ("epoch", "step", "loss", "samples", "seconds")
            last = {key: values[-1] for key, values in metrics.items() if values[-1] is not None}
            shown = {key: value for key, value in last.items() if key not in known}
            evaluated = any(record["kind"] == "evaluation" for record in self._records)
            split = name_split(self._records) if evaluated else "training"
            lines.append(f"{split}: {describe_metrics(last.get('loss', math.nan), shown)}")
        if test := self.test_metrics:
            scores = {key: value for key, value in test.items() if key not in ("loss", "samples")}
            lines.append(f"test: {describe_metrics(test.get('loss', math.nan), scores)}")
        if self._comparison is not None:
            lines += self._comparison.list_lines()
        if self.stopped:
            lines.append("interrupted: fit() continues it")
        return "\n  ".join([*lines, f"folder: {self.path}"])


def fit(
    x: Any,
    y: Any = None,
    *,
    model: str | Mapping[str, Any] | Callable[..., Any] | None = None,
    epochs: int | None = None,
    test: Any = "auto",
    output: str | Path | None = None,
    verbose: bool = True,
    comm: MPITypes.Comm | None = None,
    **settings: Unpack[FitSettings],
) -> Run:
    """Train a model. Under mpirun, all ranks must call it, and they train data-parallel.

    Settings that you omit are chosen to suit the data. All settings are saved to run.toml in the
    run folder.

    Args:
        x: The samples. In memory: an array (n, ...), a list, a pandas DataFrame, or a dict of
            arrays. On disk: a folder made by `mpidl shard`, or a data file. Also an iterator of
            (sample, label), a map-style dataset or its name ("data.py:Molecules"), or the number of
            samples for a custom step that needs no data.
        y: The labels: strings, booleans or integers for classification, or floats for regression. A
            label may be an array. For a table, `y` may name the label columns instead.
        model: A built-in model such as "mlp", "cnn", "resnet" or "lstm", optionally with options as
            in {"name": "mlp", "hidden": [64]}. Or a custom model: "net.py:Net", a class, a
            function, or a PyTorch module instance with its weights.
        epochs: Number of epochs.
        test: The test set: a fraction of the samples to hold out, or separate samples (x, y). It is
            evaluated once, on the best checkpoint, and also serves as the validation set if there
            is none. Defaults to the "test" split of a folder. None disables it.
        output: The run folder (default: a new folder under runs/).
        verbose: Show progress and notes. Warnings always appear.
        comm: The ranks that train, as an mpi4py communicator; only they call `fit`. Defaults to the
            ranks of the first `mpidl.init`, or to all ranks.
        settings: Further keyword arguments.
            validation: The validation set, in the same forms as `test`. It selects the best
            checkpoint. Defaults to 0.2 if `test` is not given either. A dataset folder is never
            split; its "validation" split is used if it has one.
            batch_size: Global batch size, summed over all ranks.
            seed: Random seed for weight initialization and shuffling.
            task: "classification", "regression", ... (default: inferred from the labels).
            missing: "mean" imputes missing values in x with the mean of their column.
            reading: Options of `mpidl shard` for a file x, as in {"skip_rows": 4, "read": "a=id"}.
                Arrays and DataFrames take only NAME=anycase or exactcase, with y for the labels.
            partitioned: True if each rank passes a different part of the samples.
            store: False reads x lazily instead of storing a copy, as for a custom step.
            overwrite: Delete an earlier run in `output`.
            resume: Resume the run in `output`, if there is one.
            callbacks: A list of callback objects or `train.callbacks` entries, such as "mlflow"
            (docs/reference/callbacks.md).
            optim, train, sync, data, ...: Sections of a run's TOML file, as in optim={"lr": 0.01}.

    Returns:
        The trained model with its metrics.

    Raises:
        MpidlError: The data or a setting is invalid. The message includes a remedy.
        SystemExit: The batch system asked the job to stop. A checkpoint has been saved.

    Example:
        >>> import mpidl
        >>> x, y = [[-1.0], [1.0]] * 50, ["low", "high"] * 50
        >>> run = mpidl.fit(x, y, optim={"lr": 0.1}, epochs=5, verbose=False)
        >>> run.predict([[1.0], [-1.0]]).tolist()
        ['high', 'low']
    """
    from mpidl.api.fitting import FitCall, learn

    given = {**settings, "model": model, "epochs": epochs}
    call = FitCall(x, y, test, None if output is None else str(output), verbose, given, ranks=comm)
    finished = learn(call)
    run = Run(finished.folder, records=finished.records, stopped=finished.stopped)
    run._objects = finished.objects
    if verbose and call.instance is not None and not launcher.rank():
        logger.notice("the given module is unchanged: run.module has the trained weights")
    run._context = finished.context
    return run


def load(path: Path | str) -> Run:
    """Load a run that was written by `mpidl.fit`, `mpidl train` or `Run.save`.

    Args:
        path: The run folder, or one of its checkpoint files.

    Returns:
        The run, which can predict or resume training on any number of ranks.

    Raises:
        CheckpointError: There is no checkpoint at `path`.

    Example:
        >>> import mpidl
        >>> x, y = [[-1.0], [1.0]] * 50, ["low", "high"] * 50
        >>> options = {"optim": {"lr": 0.1}, "epochs": 5, "verbose": False}
        >>> _ = mpidl.fit(x, y, output="runs/signs", **options)
        >>> mpidl.load("runs/signs").predict([[-1.0]]).tolist()
        ['low']
    """
    with python_errors(single_rank=True):
        try:
            return Run(expand_path(str(path), "path"))
        except CheckpointError:
            mpi.require_running()  # parallel HDF5 shuts down with MPI, so files look damaged
            raise
