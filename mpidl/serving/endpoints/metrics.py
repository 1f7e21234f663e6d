"""Prometheus metrics: Triton's nv_inference_* metrics, plus mpidl_* metrics."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

from mpidl.serving.models.repository import Version
from mpidl.serving.scheduling.stats import PARTS, ModelStatistics
from mpidl.serving.server import Server

REASONS = {"UNAVAILABLE": "REJECTED", "INTERNAL": "BACKEND"}


def format_metrics(server: Server) -> str:
    """Return all metrics of a server in the Prometheus text format."""
    return "\n".join([*_models(server), *_latencies(server), *_server(server), ""])


def _metric(name: str, kind: str, text: str, values: list[tuple[dict[str, str], Any]]) -> str:
    lines = [f"# HELP {name} {text}", f"# TYPE {name} {kind}"]
    for labels, value in values:
        inside = ",".join(f'{key}="{label}"' for key, label in labels.items())
        lines.append(f"{name}{{{inside}}} {value}" if inside else f"{name} {value}")
    return "\n".join(lines)


def _models(server: Server) -> Iterator[str]:
    versions = [
        ({"model": version.model, "version": version.number}, version)
        for version in server.repository.versions()
    ]
    counters: dict[str, tuple[str, Callable[[ModelStatistics], int]]] = {
        "request_success": ("Number of successful inference requests", lambda s: s.success.count),
        "count": ("Number of inferences performed", lambda s: s.inferences),
        "exec_count": ("Number of model executions performed", lambda s: s.executions),
        "request_duration_us": (
            "Cumulative inference request duration in microseconds",
            lambda s: s.success.ns // 1000,
        ),
        "queue_duration_us": (
            "Cumulative inference queuing duration in microseconds",
            lambda s: s.queue.ns // 1000,
        ),
    }
    for name, (text, value) in counters.items():
        values = [(labels, value(version.stats)) for labels, version in versions]
        yield _metric(f"nv_inference_{name}", "counter", text, values)
    for index, part in enumerate(PARTS):
        values = [(labels, v.stats.parts[index].ns // 1000) for labels, v in versions]
        text = f"Cumulative {part.replace('_', ' ')} duration in microseconds"
        yield _metric(f"nv_inference_{part}_duration_us", "counter", text, values)
    failures = [
        (labels | {"reason": REASONS.get(code, "OTHER")}, count)
        for labels, version in versions
        for code, count in version.stats.reasons.items()
    ]
    text = "Number of failed inference requests"
    yield _metric("nv_inference_request_failure", "counter", text, failures)
    waiting = [(labels, len(version.workload.batcher.queue)) for labels, version in versions]
    text = "Instantaneous number of pending requests awaiting execution per-model"
    yield _metric("nv_inference_pending_request_count", "gauge", text, waiting)
    measured = [(labels, f"{v.workload.row_time * 1e-9:.9f}") for labels, v in versions]
    text = "Recent compute time per sample in seconds"
    yield _metric("mpidl_sample_seconds", "gauge", text, measured)
    yield from _extra_metrics(versions)


def _extra_metrics(versions: list[tuple[dict[str, str], Version]]) -> Iterator[str]:
    """Yield the per-model metrics that Triton does not have."""
    cancelled = [(labels, version.stats.cancel) for labels, version in versions]
    text = "Number of requests whose client disconnected"
    yield _metric("mpidl_requests_cancelled", "counter", text, cancelled)
    tokens = [(labels, v.stats.tokens) for labels, v in versions if v.generation]
    yield _metric("mpidl_tokens_generated", "counter", "Number of generated tokens", tokens)
    if any(version.outliers for _, version in versions):
        yield from _outliers(versions)
    texts = [(labels, v.generation.count) for labels, v in versions if v.generation]
    yield _metric("mpidl_texts", "gauge", "Active generation requests", texts)


def _outliers(versions: list[tuple[dict[str, str], Version]]) -> Iterator[str]:
    """Yield the outlier counts by client, for models with outlier detection."""
    counts = [
        (labels | {"subject": escape(client)}, samples, refused)
        for labels, version in versions
        if version.outliers is not None
        for client, samples, refused in version.outliers.counts()
    ]
    text = "Number of outlier samples"
    yield _metric("mpidl_outliers", "counter", text, [(labels, n) for labels, n, _ in counts])
    text = "Number of requests rejected because of outliers"
    yield _metric(
        "mpidl_outliers_refused", "counter", text, [(labels, n) for labels, _, n in counts]
    )


def escape(label: str) -> str:
    """Escape a label value; client names may contain any character."""
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _latencies(server: Server) -> Iterator[str]:
    versions = server.repository.versions()
    labels = [f'model="{v.model}",version="{v.number}"' for v in versions]
    name, text = "mpidl_request_duration_seconds", "Time of answered inference requests"
    yield _metric(name, "histogram", text, [])
    for version, series in zip(versions, labels, strict=True):
        yield from version.stats.latency.lines(name, series)
    name, text = "mpidl_first_token_seconds", "Time to first token"
    yield _metric(name, "histogram", text, [])
    for version, series in zip(versions, labels, strict=True):
        if version.generation:
            yield from version.stats.first_token.lines(name, series)


def _server(server: Server) -> Iterator[str]:
    workers = server.dispatcher.workers
    gauges = {
        "mpidl_ranks": ("Live worker ranks", sum(worker.alive for worker in workers)),
        "mpidl_ranks_lost": (
            "Ranks that were lost",
            sum(not worker.alive for worker in workers),
        ),
        "mpidl_messages_in_flight": (
            "Batches and calls that ranks have not answered",
            sum(len(worker.unanswered) for worker in workers),
        ),
        "mpidl_pending_bytes": ("Bytes of requests that are held", server.pending_bytes),
        "mpidl_draining": ("Whether the server is stopping", int(server.draining)),
        "mpidl_uptime_seconds": ("Age of the server", f"{time.time() - server.started:.3f}"),
    }
    up = [({"rank": str(worker.rank)}, int(worker.alive)) for worker in workers]
    yield _metric("mpidl_rank_up", "gauge", "Whether a rank is alive", up)
    unanswered = [({"rank": str(worker.rank)}, len(worker.unanswered)) for worker in workers]
    text = "Batches and calls that a rank has not answered"
    yield _metric("mpidl_rank_messages_in_flight", "gauge", text, unanswered)
    for name, (text, value) in gauges.items():
        yield _metric(name, "gauge", text, [({}, value)])
