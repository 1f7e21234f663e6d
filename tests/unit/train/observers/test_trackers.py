"""MLflow and Weights & Biases, with the real clients on local files."""

from __future__ import annotations

import fcntl
import json
import struct
import sys
from pathlib import Path
from typing import Any

import pytest

from mpidl.errors import PlatformError
from mpidl.report.metrics import read_metrics
from mpidl.report.trackers.clients import TrackerSpec
from mpidl.report.trackers.follow import MetricsFollower
from mpidl.train.observers.events import Observer
from tests.support.raising import raises
from tests.support.training.callbacks import Hooks, project, train  # noqa: F401

LATE = {"timeout": 600}


class Crash(Observer):
    """Ends a job without a checkpoint."""

    def __init__(self, step: int) -> None:
        self.step = step

    def step_finished(self, record: Any) -> None:
        if record.step == self.step:
            raise RuntimeError("crash")


def run_job(tracker: dict[str, Any], crash: int = 0, **settings: Any) -> None:
    section = {"callbacks": [tracker | LATE], "log_every": 1}
    extra = Hooks(on_epoch_end=lambda run: run.log("nmad[z]", run.epoch))
    settings |= {"train": section, "checkpoint": {"mode": "sync"}, "observer": Crash(crash)}
    if not crash:
        train(extra, **settings)
        return
    with pytest.raises(RuntimeError, match="crash"):
        train(extra, **settings)


def written(kind: str, name: str) -> list[tuple[int, float]]:
    records = read_metrics(Path("run/metrics.jsonl"))
    return sorted({(r["step"], r[name]) for r in records if r["kind"] == kind})


class MemoryClient:
    run_id, is_buffered = "id", False

    def __init__(self) -> None:
        self.points: list[Any] = []
        self.is_down = False

    def send(self, points: Any) -> None:
        if self.is_down:
            raise ConnectionError
        self.points += points


def test_each_record_is_sent_once_across_outages_and_jobs() -> None:
    def append(*steps: tuple[int, float], rest: str = "") -> None:
        records = [{"kind": "step", "step": n, "loss": x, "seconds": len(steps)} for n, x in steps]
        with open("metrics.jsonl", "a") as file:
            file.write("".join(json.dumps(record) + "\n" for record in records) + rest)

    Path("trackers").mkdir()
    spec, client = TrackerSpec("mlflow", ".", "a", "a", 1, {}, {}), MemoryClient()
    follower = MetricsFollower(spec, client)
    append((1, 0.5), (2, 0.4), (3, 0.3), rest='{"kind": "st')
    client.is_down = True
    with pytest.raises(ConnectionError):
        follower.send_new()
    client.is_down = False
    follower.send_new()
    append(rest="\n")
    append((2, 0.4), (3, 0.25), *((step, 0.1) for step in range(4, 300)))
    MetricsFollower(spec, client).send_new()
    assert [point.number for point in client.points] == list(range(300))
    assert [point.step for point in client.points] == [1, 2, 3, 3, *range(4, 300)]
    assert client.points[3].values == {"train/loss": 0.25}


def test_a_missing_client_is_reported_before_training(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("wandb", "wandb.version"):
        monkeypatch.setitem(sys.modules, name, None)
    with raises(PlatformError, match="pip install"):
        train(train={"callbacks": ["wandb"]})


@pytest.mark.slow
@pytest.mark.peer
def test_mlflow_continues_its_run(monkeypatch: pytest.MonkeyPatch, capfd: Any) -> None:
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # SQLite takes seconds to create
    tracker = {"name": "mlflow", "tracking_uri": Path("store").absolute().as_uri()}
    run_job(tracker, crash=3)  # before the first checkpoint
    Path("store").rename("away")
    Path("store").write_text("an outage")
    run_job(tracker, crash=7)
    assert "training continues" in capfd.readouterr().err
    Path("store").unlink()
    Path("away").rename("store")
    run_job(tracker, data={"train": "data", "validation": "data", "verify": False})

    client = mlflow.MlflowClient(tracker["tracking_uri"])
    (run,) = client.search_runs([client.get_experiment_by_name("mpidl").experiment_id])
    assert (run.info.status, run.info.run_name) == ("FINISHED", "run")
    assert run.data.params["train.global_batch"] == "8"
    assert run.data.tags["changed.data.verify"] == "False"
    for key, expected in {
        "train/loss": written("step", "loss"),
        "validation/accuracy": written("evaluation", "accuracy"),
        "validation/nmad_z_": [(4, 0), (8, 1), (12, 2)],
    }.items():
        history = client.get_metric_history(run.info.run_id, key)
        assert sorted((point.step, point.value) for point in history) == expected
    assert len(written("step", "loss")) == 12


@pytest.mark.slow
@pytest.mark.peer
def test_a_blocked_tracker_does_not_keep_the_job(capfd: Any) -> None:
    pytest.importorskip("mlflow")
    Path("run/trackers").mkdir(parents=True)
    with open("run/trackers/mlflow.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        result = train(train={"callbacks": [{"name": "mlflow", "timeout": 0.1}]})
    assert result.steps == 12 and "mlflow.log" in capfd.readouterr().err


def read_offline_run(path: Path) -> list[Any]:
    """Return the records of a transaction log, which has LevelDB's format after 7 bytes."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, offset, pending, records = path.read_bytes(), 7, b"", []
    while offset + 7 <= len(data):
        _, size, kind = struct.unpack_from("<IHB", data, offset)
        pending += data[offset + 7 : offset + 7 + size]
        offset += 7 + size
        if kind in (1, 4):
            records.append(Record.FromString(pending))
            pending = b""
        if -offset % 32768 < 7:
            offset += -offset % 32768
    return records


@pytest.mark.slow
@pytest.mark.peer
def test_wandb_continues_its_run_offline() -> None:
    pytest.importorskip("wandb")
    tracker = {"name": "wandb", "mode": "offline", "project": "tests"}
    for crash in (3, 7, 0):
        run_job(tracker, crash)
    jobs = [read_offline_run(path) for path in sorted(Path("run/wandb").glob("offline*/*.wandb"))]
    runs = [next(record.run for record in job if record.HasField("run")) for job in jobs]
    assert len(jobs) == 3 and len({run.run_id for run in runs}) == 1
    assert all(run.project == "tests" and run.resume for run in runs)
    settings = {item.key: item.value_json for record in jobs[0] for item in record.config.update}
    assert settings["train.global_batch"] == "8"
    history = [record.history for job in jobs for record in job if record.HasField("history")]
    assert [row.step.num for row in history] == list(range(len(history)))
    rows = [
        {"".join(i.nested_key) or i.key: json.loads(i.value_json) for i in r.item} for r in history
    ]
    for key, kind in (("train/loss", "step"), ("validation/loss", "evaluation")):
        assert [(r["global_step"], r[key]) for r in rows if key in r] == written(kind, "loss")
