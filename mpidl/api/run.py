"""`Run`: a trained model and the folder of its run, as `mpidl.fit` and `mpidl.load` return it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

import numpy as np
from numpy.typing import NDArray

from mpidl.api.inputs.labels import LABEL
from mpidl.api.inputs.samples import Pair
from mpidl.api.progress import notebook, python_errors
from mpidl.api.saved import About, copy_run, copy_run_once, look_at, read_records, wait_for_copy
from mpidl.api.settings import FitSettings
from mpidl.api.training import Records
from mpidl.checkpoint.lock.file import check_unlocked
from mpidl.comm import launcher
from mpidl.comm.context import current, single_rank
from mpidl.errors import ConfigError
from mpidl.observe.metrics import find_final_test, name_split
from mpidl.observe.plot import check_plot, plot_run
from mpidl.paths import expand_path
from mpidl.storage import Operation
from mpidl.task import is_share
from mpidl.task.metrics import describe_metrics

if TYPE_CHECKING:
    from typing import Unpack

    from mpidl.api.settings import FitSettings
    from mpidl.api.trained import Trained
    from mpidl.inference.predict import Predictor

ASIDE = {"kind", "seen", "sent_bytes", "epsilon", "lr", "split"}  # of a record, what is no metric


class Run:
    """A trained model, and the folder with its checkpoints, metrics and settings.

    Predictions come from the best checkpoint on the validation set, or from the newest one if
    there is no such set. Only `fit` needs all ranks.

    Args:
        path: The folder of the run, or a checkpoint.
        records: Its metrics, where they are known already.
        stopped: Whether it was interrupted.

    Attributes:
        path: See above.
        stopped: See above; `fit()` goes on.
    """

    def __init__(
        self, path: Path | str, *, records: Records | None = None, stopped: bool = False
    ) -> None:
        self._objects: Mapping[str, Any] = {}  # the datasets of the `fit` call, see `offer_objects`
        self._take(Path(path), records, stopped=stopped)

    def _take(self, path: Path, records: Records | None, *, stopped: bool) -> None:
        self.path = path
        self.stopped = stopped
        self._about: About = look_at(path)
        self._records = read_records(path) if records is None else records
        self._trained: Trained | None = None

    # --- what it has learned ---
    @property
    def settings(self) -> dict[str, dict[str, Any]]:
        """The settings of the run that are not the defaults, by section, as of a TOML file."""
        return {name: dict(section) for name, section in self._about.settings.items()}

    @property
    def metrics(self) -> dict[str, list[float | None]]:
        """Loss and metrics after each epoch, {name: values}: `pandas.DataFrame(run.metrics)`.

        They are measured on the validation set, or else on the last training batch of each epoch.
        """
        rows = [one for one in self._records if one["kind"] == "evaluation"]
        if not rows:
            epochs: dict[int, dict[str, Any]] = {}
            for record in self._records:
                if record["kind"] in ("step", "callback"):
                    epochs.setdefault(record["epoch"], {}).update(record, epoch=record["epoch"] + 1)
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

    def _load(self) -> Trained:
        """The trained model; loaded when it is first needed."""
        if self._trained is None:
            from mpidl.api.trained import Trained

            self._trained = Trained(self.path, single_rank())
        return self._trained

    @property
    def predictor(self) -> Predictor:
        """The trained model itself, for its outputs and activations."""
        with python_errors(single_rank=True):
            return self._load().predictor

    @property
    def module(self) -> Any:
        """Return the trained PyTorch module in evaluation mode, with the EMA weights if any.

        Unless it has a custom step, it takes normalized inputs.

        Raises:
            ConfigError: The model is not a PyTorch module.
        """
        from mpidl.models.weights.module import find_module_source, refresh_module

        model = self.predictor.model
        if find_module_source(model) is None:
            raise ConfigError(
                f"the model {self.settings['model']['name']!r} is not a PyTorch module",
                where="Run.module",
                remedy="use Run.predictor.model",
            )
        return refresh_module(model).eval()

    @property
    def classes(self) -> NDArray[Any] | None:
        """The classes in the order of `predict_proba`; None: the model learned none."""
        return self._load().classes

    def predict(self, x: Any) -> Any:
        """The prediction for each sample: a class as it was given to `fit`, or numbers.

        Args:
            x: Samples as of `fit`: an array, a list, a DataFrame; a file or folder with samples;
                a map-style dataset, or "data.py:NAME".

        Returns:
            (n,) classes or numbers, or (n, ...) for labels of that shape. With a custom step, the
            outputs of `predict_step`: an array (n, ...), or a list of n arrays if their size
            varies, or a dict of these.

        Raises:
            DataError: They do not fit the model.
        """
        with python_errors(single_rank=True):
            if self._load().predictor.is_custom:
                return self._load().predict_custom(x, self._objects)
            found = self._load().predict(x)
            name = next(name for name in found if name != "probability")
            classes = self.classes
            if name == LABEL and classes is not None:
                return np.asarray(classes[found[name]])
            return found[name]

    def predict_proba(self, x: Any) -> NDArray[np.float32]:
        """The probability of each class, (n, classes); their order is that of `classes`.

        Args:
            x: As of `predict`.

        Raises:
            ConfigError: The model does not predict classes.
            DataError: The samples do not fit the model.
        """
        with python_errors(single_rank=True):
            self._load().predictor.reject_custom("take class probabilities from")
            found = self._load().predict(x)
            if "probability" not in found:
                raise ConfigError(
                    "this model predicts numbers, and no classes",
                    where="predict_proba",
                    remedy="call predict",
                )
            return found["probability"]

    def evaluate(self, x: Any, y: Any = None) -> dict[str, float]:
        """Loss and metrics for samples whose labels are known.

        Args:
            x: As of `predict`.
            y: Their labels as of `fit`.

        Raises:
            DataError: They do not fit the model.
        """
        with python_errors(single_rank=True):
            return self._load().evaluate(Pair(x, y), self._objects)

    # --- going on ---
    def fit(
        self,
        x: Any = None,
        y: Any = None,
        *,
        epochs: int | None = None,
        test: Any = "auto",
        output: str | Path | None = None,
        verbose: bool = True,
        **settings: Unpack[FitSettings],
    ) -> Run:
        """Go on training. Under mpirun all ranks call it.

        Without `x` the run goes on with its data, in its folder: an interrupted one to its planned
        end, or for so many more `epochs`. With `x` the model learns from new samples, beginning
        with what it knows; that is a new run in a folder of its own, and the old one stays as it
        is.

        Args:
            x: See `mpidl.fit`.
            y: See `mpidl.fit`.
            epochs: Passes over the data; more, where the run goes on.
            test: See `mpidl.fit`.
            output: Folder of the new run.
            verbose: See `mpidl.fit`.
            settings: See `mpidl.fit`; others stay as they are.

        Returns:
            This object, which has learned more.
        """
        from mpidl.api.fitting import FitCall, go_on, learn

        given = {**settings, "epochs": epochs}
        continues = x is None and y is None
        objects = {k: v for k, v in self._objects.items() if continues or k == "data.collate"}
        call = FitCall(x, y, test, None if output is None else str(output), verbose, given, objects)
        found = go_on(call, self.path) if continues else learn(call, self.path)
        self._objects = found.objects
        self._take(Path(found.folder), found.records, stopped=found.stopped)
        return self

    # --- files ---
    def save(self, path: Path | str, *, overwrite: bool = False) -> Path:
        """Copy the run to a folder of its own, for `mpidl.load` and every command of mpidl.

        Rank 0 writes; others that call it wait for the files.

        Args:
            overwrite: Replace a run that is there.

        Returns:
            The folder.

        Raises:
            ConfigError: There is something already.
            RunLockError: A job is training in that folder.
        """
        target, context = Path(expand_path(str(path), "path")), current()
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
        """Draw loss and metrics over the steps; a notebook shows the picture. Needs matplotlib.

        Args:
            path: The file, .png, .svg or .pdf (default: training.png in the folder of the run).

        Returns:
            The file.
        """
        folder = self.path if self.path.is_dir() else self.path.parent
        file, context = Path(path or folder / "training.png"), current()
        if context is not None and not context.is_root:
            return file
        with python_errors(single_rank=True):
            if not self._records:
                remedy = "load the folder of the run, not a checkpoint"
                raise ConfigError("there are no metrics", file=self.path, remedy=remedy)
            check_plot(file)
            metric = self._metric()
            title = f"{self.settings['model']['name']}, {self.path}"
            with Operation():  # its only input is metrics.jsonl, which is not encrypted
                plot_run(self._records, file, title, metric, percent=is_share(metric))
        display = notebook()
        if display is not None and file.suffix == ".png":
            display.display(display.Image(filename=str(file)))
        return file

    def _metric(self) -> str:
        """The first metric besides the loss, if there is one."""
        aside = {"epoch", "step", "loss", "samples", "seconds"}
        return next((name for name in self.metrics if name not in aside), "loss")

    def __repr__(self) -> str:
        """Model, data, result, and where it lies."""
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
    **settings: Unpack[FitSettings],
) -> Run:
    """Train a model on samples. Under mpirun all ranks call it, and share the work.

    What is not said is chosen for the data, as by `mpidl init`; the file run.toml in the folder of
    the run has all settings.

    Args:
        x: Samples (n, ...): an array, a list, a pandas DataFrame, or {name: array}; a folder made
            by `mpidl shard`, or a file with samples; an iterator of (sample, label); a map-style
            dataset or its code, "data.py:Molecules"; or the length of a job that has no data.
        y: Their labels: classes as texts, booleans or whole numbers, or amounts as real numbers,
            also several for each sample; or the names of the columns of x that are the labels.
        model: "mlp", "cnn", "resnet", "lstm", ..., or {"name": "mlp", "hidden": [64]}; or your own:
            "net.py:Net", a class or function, or a module of PyTorch with its weights.
        epochs: Passes over the samples.
        test: The test set: a fraction of the samples to hold out, or other samples as (x, y). It
            is evaluated once, on the best checkpoint; without a validation set it serves as one.
            By default the split "test" of a folder. None: hold out nothing but `validation`.
        output: Folder of the run (default: a new one below runs/).
        verbose: Show progress and notes.
        settings: More arguments.
            validation: The validation set, in the same forms as `test`. It selects the best
                checkpoint. By default the split "validation" of a folder, or 0.2 if `test` is not
                given either.
            batch_size: Samples of a step, of all ranks together.
            seed: Seed of the first parameters and the order of the samples.
            task: "classification", "regression", ...: what the labels are.
            missing: "mean": missing values in x stand for the mean of their column.
            partitioned: True: each rank has its own part of the samples, as iterators always give.
            store: False: read x lazily and keep no copy of it, as for a custom step.
            overwrite: Delete an earlier run in `output`.
            resume: Go on with an earlier run in `output`, if there is one.
            callbacks: A list of callback objects and of entries of `train.callbacks`, such as
                "mlflow" (docs/reference/callbacks.md).
            optim, train, sync, data, ...: The sections of a TOML file, as optim={"lr": 0.01}.

    Returns:
        The trained model with its metrics.

    Raises:
        MpidlError: The data or a setting cannot be used; says what to do about it.
        SystemExit: A batch system has asked the job to end; the run is saved.
    """
    from mpidl.api.fitting import FitCall, learn

    given = {**settings, "model": model, "epochs": epochs}
    call = FitCall(x, y, test, None if output is None else str(output), verbose, given)
    finished = learn(call)
    run = Run(finished.folder, records=finished.records, stopped=finished.stopped)
    run._objects = finished.objects
    return run


def load(path: Path | str) -> Run:
    """Open a run: of `mpidl.fit`, of `mpidl train`, or a copy by `Run.save`.

    Args:
        path: Its folder, or one of its checkpoints.

    Returns:
        The run, which predicts and goes on training, in any process and on any number of ranks.

    Raises:
        CheckpointError: There is no run.
    """
    with python_errors(single_rank=True):
        return Run(expand_path(str(path), "path"))
