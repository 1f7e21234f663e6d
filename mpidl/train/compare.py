"""Trains a model once with each of several synchronization strategies, and compares the runs."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.config import Config, load_on_root
from mpidl.errors import ConfigError
from mpidl.report.metrics import read_metrics
from mpidl.report.table import markdown_table
from mpidl.sync import STRATEGIES, StepScalars, mean_and_largest
from mpidl.task import Evaluation, format_metric
from mpidl.task.metrics import format_loss
from mpidl.train.observers.events import Observer
from mpidl.train.observers.faults import SlowRank
from mpidl.train.observers.metrics import METRICS
from mpidl.train.trainer import Trainer, default_observers


@dataclass(frozen=True)
class Spec:
    """A synchronization strategy with options, as written on the command line.

    Attributes:
        text: The original text, such as "gossip" or "gossip:graph=ring".
        overrides: The equivalent setting overrides.
    """

    text: str
    strategy: str
    overrides: tuple[str, ...]


@dataclass(frozen=True)
class StrategyOutcome:
    """The result of training with one strategy.

    Attributes:
        name: The strategy as written on the command line.
        quality: The final evaluation, see `RunResult`.
        metric: The metric that selects the best checkpoint.
        evaluated_on: The split of `quality`: "validation", "test" or "training".
        seconds: Duration of the training loop.
        samples: Samples processed by all ranks.
        speeds: Throughput of each rank in samples/s, excluding evaluation.
        kept: Throughput of the other ranks when one rank is slowed down, as a fraction of their
            normal throughput, averaged over these ranks; None if not measured.
        slowest_kept: The minimum of the fractions that `kept` averages.
        report: The strategy's statistics.
        records: The records of metrics.jsonl.
    """

    name: str
    quality: Evaluation
    metric: str
    evaluated_on: str
    seconds: float
    samples: int
    speeds: list[float]
    kept: float | None
    slowest_kept: float | None
    report: dict[str, Any]
    records: list[dict[str, Any]]

    def record(self) -> dict[str, Any]:
        """Return the outcome as plain values, for files and --json."""
        fields = {name: value for name, value in vars(self).items() if name != "quality"}
        return {"name": self.name} | self.quality.record() | fields


class SpeedMeter(Observer):
    """Measure this rank's throughput, from the start of each epoch to its last step."""

    def __init__(self) -> None:
        self.samples = 0
        self.seconds = 0.0
        self._begun = 0.0

    def epoch_started(self) -> None:
        self._begun = time.monotonic()

    def pass_finished(self, own: StepScalars) -> None:
        self.samples += int(own.count)

    def epoch_finished(self) -> None:
        self.seconds += time.monotonic() - self._begun

    @property
    def speed(self) -> float:
        """Throughput in samples/s."""
        return self.samples / self.seconds if self.seconds else 0.0


def read_spec(text: str) -> Spec:
    """Parse a strategy with options, such as "gossip:graph=ring".

    Raises:
        ConfigError: There is no such strategy.
    """
    name, _, options = text.partition(":")
    STRATEGIES.check(name, "--strategies")
    pairs = [pair for pair in options.split(",") if pair]
    overrides = [f"sync.strategy={name}"]
    for pair in pairs:
        key = pair.partition("=")[0]
        overrides.append(pair if "." in key else f"sync.{pair}")
    return Spec(text, name, tuple(overrides))


def split_specs(text: str) -> list[Spec]:
    """Parse a list of strategies, separated by spaces, semicolons or (without options) commas.

    Raises:
        ConfigError: There are none, or there is no such strategy.
    """
    words = text.replace(";", " ")
    if ":" not in text:
        words = words.replace(",", " ")
    if not words.split():
        remedy = f"name some of {', '.join(STRATEGIES)}"
        raise ConfigError("no strategies were given", option="--strategies", remedy=remedy)
    return [read_spec(word) for word in words.split()]


def compare_strategies(
    path: str,
    overrides: Sequence[str],
    specs: Sequence[Spec],
    out: Path,
    context: Context,
    *,
    slow: tuple[int, float] | None = None,
) -> list[StrategyOutcome]:
    """Train once with each strategy. Collective.

    Args:
        path: The configuration file.
        overrides: Setting overrides that apply to all runs.
        out: Folder for the runs.
        slow: (rank, factor). Repeat each run with that rank slowed down by that factor.

    Returns:
        One outcome for each strategy.
    """
    configs = []
    for index, spec in enumerate(specs):
        sets = [*overrides, *spec.overrides, f"train.output={out}/{index}-{spec.strategy}"]
        config, context = load_on_root(context, path, sets, note=partial(_note_on_sync, spec))
        configs.append(config)
    with context.fail_together("checking the strategies"):  # before the first one trains
        for config in configs:
            known = {"ranks": context.size, "needs_collective": False, "host_memory": True}
            config.sync.chosen.check(config.sync.options, config.run_info(**known))
    outcomes = []
    for spec, config in zip(specs, configs, strict=True):
        outcome = _run(spec, config, context, 1.0)
        if slow is not None:
            factor = slow[1] if context.rank == slow[0] else 1.0
            outcome = _add_kept(outcome, _run(spec, config, context, factor), slow[0])
        outcomes.append(outcome)
        logger.status(describe(outcome))
    return outcomes


def _run(spec: Spec, config: Config, context: Context, factor: float) -> StrategyOutcome:
    """Train once, with this rank slowed down by `factor`. Collective."""
    meter = SpeedMeter()
    observers = [*default_observers(config, context), meter]
    if factor > 1:
        observers.append(SlowRank(factor))
    trainer = Trainer(config, context, observers=observers)
    trainer.prepare(overwrite=True)
    result = trainer.run()
    trainer.close()
    records = read_metrics(Path(config.train.output) / METRICS) if context.is_root else []
    return StrategyOutcome(
        name=spec.text,
        quality=result.quality,
        metric=trainer.parts.task.best,
        evaluated_on=result.evaluated_on,
        seconds=result.seconds,
        samples=sum(context.allgather_object(meter.samples, int)),
        speeds=context.allgather_object(meter.speed, float),
        kept=None,
        slowest_kept=None,
        report=trainer.parts.strategy.report(),
        records=records,
    )


def _add_kept(outcome: StrategyOutcome, slowed: StrategyOutcome, rank: int) -> StrategyOutcome:
    """Add to `outcome` how much of their speed the other ranks kept while `rank` was slowed."""
    shares = [
        after / before
        for index, (before, after) in enumerate(zip(outcome.speeds, slowed.speeds, strict=True))
        if index != rank and before > 0
    ]
    if not shares:
        return outcome
    return replace(outcome, kept=sum(shares) / len(shares), slowest_kept=min(shares))


def describe(outcome: StrategyOutcome) -> str:
    """Return a one-line summary of an outcome."""
    kept = ""
    if outcome.kept is not None:
        kept = f", others keep {100 * outcome.kept:.0f} % of their speed beside a slow rank"
    megabytes = outcome.report.get("sent_bytes", 0) / 1e6
    quality = outcome.quality.describe()
    return (
        f"{outcome.name}: {outcome.evaluated_on} {quality}, {outcome.seconds:.1f} s, "
        f"{outcome.samples:,} samples, {megabytes:.1f} MB sent by a rank{kept}"
    )


def table(outcomes: Sequence[StrategyOutcome]) -> str:
    """Return the outcomes as a Markdown table."""
    slowed = any(outcome.kept is not None for outcome in outcomes)
    split = " and ".join(sorted({outcome.evaluated_on for outcome in outcomes}))
    return markdown_table([_row(outcome, split, slowed) for outcome in outcomes])


def _row(outcome: StrategyOutcome, split: str, slowed: bool) -> dict[str, str]:
    row, metric, late = {"strategy": outcome.name}, outcome.metric, mean_and_largest(outcome.report)
    if metric != "loss":
        value = outcome.quality.metrics.get(metric)
        shown = "-" if value is None else format_metric(metric, value)
        row[f"{split} {metric.replace('_', ' ')}"] = shown
    row |= {
        "loss" if metric != "loss" else f"{split} loss": format_loss(outcome.quality.loss),
        "seconds": f"{outcome.seconds:.1f}",
        "samples/s": f"{outcome.samples / outcome.seconds:,.0f}",
        "MB sent by a rank": f"{outcome.report.get('sent_bytes', 0) / 1e6:.1f}",
        "staleness mean (largest)": f"{late[0]:.2f} ({late[1]})" if late else "-",
    }
    if slowed:
        kept = "-" if outcome.kept is None else f"{100 * outcome.kept:.0f} %"
        row["others keep beside a slow rank"] = kept
    return row


def _note_on_sync(spec: Spec, text: str) -> None:
    """Log a note if it is about [sync]; the other notes would repeat for each strategy."""
    if text.startswith("sync."):
        logger.info(f"{spec.strategy}: {text}")
