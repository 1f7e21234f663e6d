"""A common interface to MLflow and Weights & Biases, used only in the tracker subprocess."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple, Protocol

import msgspec

from mpidl.base.extras import load_extra

Outcome = Literal["finished", "stopped", "failed"]
ID_TAG = "mpidl.id"


class TrackerSpec(msgspec.Struct, frozen=True):
    """A run and the tracker that it is logged to.

    Attributes:
        name: The tracker's name in `train.callbacks`.
        folder: The absolute path of the run directory.
        identity: An id of the run that is the same in all its jobs.
        parameters: The settings of the run by their dotted names.
        options: The remaining options of the tracker.
    """

    name: str
    folder: str
    identity: str
    run_name: str
    timeout: float
    parameters: dict[str, Any]
    options: dict[str, Any]


class MetricPoint(NamedTuple):
    """The metrics of one record.

    Attributes:
        number: Number of records of this run that were sent before this record.
    """

    number: int
    step: int
    values: Mapping[str, float]


class TrackerClient(Protocol):
    """An open run in a tracker.

    Attributes:
        run_id: The tracker's identifier of the run.
        is_buffered: Whether the client buffers metrics, which may then be lost until `finish`
            returns.
    """

    run_id: str
    is_buffered: bool

    def send(self, points: Sequence[MetricPoint]) -> None:
        """Log the metrics in `points` to the tracker."""

    def finish(self, outcome: Outcome) -> None:
        """Record how the job has ended."""


class MlflowRun:
    """Creates the run in MLflow, or finds it again by its tag."""

    is_buffered = False
    _STATUS: Mapping[str, str] = {"finished": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}

    def __init__(self, spec: TrackerSpec) -> None:
        os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1")  # the caller retries
        mlflow = load_extra("mlflow", "logging to MLflow")
        self._entities = mlflow.entities
        self._client = client = mlflow.MlflowClient(spec.options.get("tracking_uri"))
        name = spec.options.get("experiment") or os.environ.get("MLFLOW_EXPERIMENT_NAME", "mpidl")
        experiment = client.get_experiment_by_name(name)
        experiment_id = experiment.experiment_id if experiment else client.create_experiment(name)
        runs = client.search_runs([experiment_id], f"tags.`{ID_TAG}` = '{spec.identity}'")
        tags = {**spec.options.get("tags", {}), ID_TAG: spec.identity}
        run = runs[0] if runs else client.create_run(experiment_id, None, tags, spec.run_name)
        self.run_id: str = run.info.run_id
        client.update_run(self.run_id, "RUNNING")
        self._log_parameters(spec.parameters, run.data.params)

    def _log_parameters(self, parameters: Mapping[str, Any], logged: Mapping[str, str]) -> None:
        """Log new parameters. Changed values become tags, as MLflow parameters are immutable."""
        strings = {_mlflow_key(name): str(value)[:6000] for name, value in parameters.items()}
        new = [self._entities.Param(*item) for item in strings.items() if item[0] not in logged]
        changed = [
            self._entities.RunTag(f"changed.{name}", text)
            for name, text in strings.items()
            if logged.get(name, text) != text
        ]
        self._client.log_batch(self.run_id, params=new, tags=changed, synchronous=True)

    def send(self, points: Sequence[MetricPoint]) -> None:
        """Log the metrics to MLflow in one batch."""
        now = int(time.time() * 1000)
        metrics = [
            self._entities.Metric(_mlflow_key(name), value, now, point.step)
            for point in points
            for name, value in point.values.items()
        ]
        self._client.log_batch(self.run_id, metrics, synchronous=True)

    def finish(self, outcome: Outcome) -> None:
        """Set the status of the run."""
        self._client.set_terminated(self.run_id, self._STATUS[outcome])


def _mlflow_key(name: str) -> str:
    """Return a name that MLflow accepts, replacing invalid characters and non-normalized paths."""
    parts = re.sub(r"[^/\w.\- :]", "_", name).split("/")
    return "/".join(part if part.strip(".") else "_" for part in parts)[:240]


class WandbRun:
    """Creates or resumes the run in Weights & Biases."""

    is_buffered = True

    def __init__(self, spec: TrackerSpec) -> None:
        wandb = load_extra("wandb", "logging to Weights & Biases")
        self.run_id = spec.identity
        # The console, command line and requirements would be those of this process.
        settings = wandb.Settings(
            console="off", x_disable_meta=True, save_code=False, finish_timeout=spec.timeout
        )
        self._run = wandb.init(
            id=spec.identity,
            resume="allow",
            name=spec.run_name,
            dir=Path(spec.folder),
            settings=settings,
            **spec.options,
        )
        self._run.config.update(spec.parameters, allow_val_change=True)
        self._run.define_metric("*", step_metric="global_step")

    def send(self, points: Sequence[MetricPoint]) -> None:
        """Log metrics. Resending is harmless: W&B ignores steps older than its current step."""
        for point in points:
            values = {**point.values, "global_step": point.step}
            self._run.log(values, step=point.number, commit=True)

    def finish(self, outcome: Outcome) -> None:
        """Flush the run."""
        self._run.finish(exit_code=int(outcome == "failed"))


CLIENTS: Mapping[str, type[MlflowRun | WandbRun]] = {"mlflow": MlflowRun, "wandb": WandbRun}
