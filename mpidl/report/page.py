"""Write the report of one run, or a comparison of several, as a self-contained HTML file.

User-supplied strings (paths, settings, class names) are escaped, and the content security policy
blocks all scripts and external resources.
"""

from __future__ import annotations

import json
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

import numpy as np

import mpidl
from mpidl.base.usercode.allowed import distrust
from mpidl.base.usercode.code import is_code
from mpidl.config import build_config
from mpidl.config.load import WRITER
from mpidl.data.custom.names import is_custom_dataset
from mpidl.data.schema.field import Field
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.errors import MpidlError
from mpidl.options import full_names
from mpidl.report import BASE
from mpidl.report.advice import Advice, advise
from mpidl.report.charts import comparison_charts, run_charts
from mpidl.report.confusion import read_confusion
from mpidl.report.facts import (
    PARTS,
    SCRIPT,
    STEP,
    Rank,
    RunFacts,
    choose_ranking_metric,
    describe_history,
    differences,
    newest_speed,
    rank_runs,
    settings_of_result,
    total_seconds,
)
from mpidl.report.progress import write_rate
from mpidl.report.result import describe_result, draw_pictures
from mpidl.report.svg import draw_bars, draw_chart
from mpidl.report.verification import read_verification
from mpidl.storage import write_output
from mpidl.task import format_metric

# Settings whose value determines which other settings exist
CHOICES = ("optim.name", "sync.strategy", "loss.name", "task.name")


def changed_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that differ from their defaults, plus the model and the training data."""
    names = [name for name in (*CHOICES, "model.name") if isinstance(settings.get(name), str)]
    names = [name for name in names if not is_code(settings[name])]  # a report runs no user code
    defaults = _defaults({name: settings[name] for name in names}) | _defaults({}, CHOICES)
    selected = {}
    for name, value in settings.items():
        changed = plain_value(defaults.get(name)) != plain_value(value)
        is_shown = changed or name in ("model.name", "data.train")
        if is_shown and not name.startswith(f"{WRITER}."):
            selected[name] = value
    return selected


def _defaults(chosen: Mapping[str, str], wanted: Collection[str] = ()) -> dict[str, Any]:
    """Return the default value of each setting, by dotted name.

    Args:
        chosen: Settings that select components, such as "optim.name". They determine which other
            settings exist.
        wanted: The settings to return; empty for all.
    """
    tree: dict[str, dict[str, Any]] = {"data": {"train": "data"}}
    for name, value in chosen.items():
        section, _, key = name.partition(".")
        tree.setdefault(section, {})[key] = value
    try:
        defaults = dict(full_names(build_config(distrust(tree), "defaults").to_tree()))
    except MpidlError:  # the run was written by a release with other names
        return {}
    return {name: value for name, value in defaults.items() if not wanted or name in wanted}


def plain_value(value: Any) -> str:
    """Format a value as it would appear in a configuration file."""
    return value if isinstance(value, str) else json.dumps(value, default=str)


MAX_RANKS = 12  # maximum number of bars in the time breakdown
SAMPLED = (
    "<p>These times are sampled from the host's call stack. The backward pass includes the wait "
    "for the other ranks' gradients, and a GPU's work appears where the host waits for it.</p>"
)


def describe_parts(facts: RunFacts) -> str:
    """Return the time breakdown as HTML: a bar per rank and a table of the step phases."""
    if not facts.steps or not any(rank.seconds for rank in facts.ranks):
        return ""
    chosen, note = _select_ranks(facts.ranks)
    bars = [
        (f"rank {rank.number}", {PARTS[part]: seconds for part, seconds in rank.seconds.items()})
        for rank in chosen
    ]
    words = [word for part, word in PARTS.items() if facts.is_script or part != "script"]
    note += SAMPLED * facts.is_script
    return draw_bars(bars, words) + note + _phase_table(facts) + _efficiency(facts)


def _select_ranks(ranks: Sequence[Rank]) -> tuple[Sequence[Rank], str]:
    """Return the ranks to show in the time breakdown, and a caption.

    If there are too many, only the slowest ranks, the median rank and the fastest rank are shown.
    """
    if len(ranks) <= MAX_RANKS:
        return ranks, ""
    order = sorted(ranks, key=lambda rank: -rank.computing)
    chosen = [*order[: MAX_RANKS - 2], order[len(order) // 2], order[-1]]
    return chosen, (
        f"<p>Showing the {MAX_RANKS - 2} slowest, the median and the fastest of "
        f"{len(ranks):,} ranks.</p>"
    )


def _phase_table(facts: RunFacts) -> str:
    """Return a table of the median and maximum time over ranks for each phase of a step."""
    step = facts.step_seconds()
    rows = []
    for part in STEP if facts.is_script else STEP[:-1]:
        times = [rank.seconds.get(part, 0.0) / facts.steps for rank in facts.ranks]
        slowest = max(facts.ranks, key=lambda rank: rank.seconds.get(part, 0.0))
        middle = statistics.median(times)
        share = 100 * middle / step if step else 0
        cells = (PARTS[part], f"{1e3 * middle:.2f}", f"{share:.0f} %", f"{1e3 * max(times):.2f}")
        rows.append((*cells, f"rank {slowest.number}, {slowest.node}"))
    rows.append(("whole step", f"{1e3 * step:.2f}", "", "", ""))
    head = ("phase", "median (ms)", "share of step", "max (ms)", "slowest rank")
    return columns([dict(zip(head, row, strict=True)) for row in rows])


def _efficiency(facts: RunFacts) -> str:
    """Return a sentence that compares the measured and the predicted scaling efficiency."""
    step, ranks = facts.step_seconds(), len(facts.ranks)
    computing = statistics.fmean(rank.computing for rank in facts.ranks) / facts.steps
    if ranks < 2 or not step or not computing or not facts.parameters:
        return ""
    nodes = [rank.node for rank in facts.ranks]
    from mpidl.report.performance.calibration import efficiency_range
    from mpidl.report.performance.machine import Machine
    from mpidl.report.performance.step import Work, plan_step

    machine = Machine(ranks_per_node=max(map(nodes.count, nodes)))
    planned = plan_step(machine, ranks, Work(4 * facts.parameters, computing))
    low, high = efficiency_range(planned.efficiency)
    return (
        f"<p>The forward and backward passes take {100 * min(computing / step, 1):.0f} % of a "
        f"step. <code>mpidl plan</code> predicts {100 * low:.0f} to {100 * high:.0f} % for this "
        "model on CPUs and a 100 Gbit/s network.</p>"
    )


def describe_exchanges(facts: RunFacts) -> str:
    """Return a table of rank 0's latest collectives, grouped by operation and algorithm."""
    groups: dict[tuple[str, str], list[tuple[int, float]]] = defaultdict(list)
    for call in facts.exchanges:
        if call.state == "done" and call.nbytes:
            name = (call.what, call.algorithm.replace("_", " "))
            groups[name].append((call.nbytes, call.ended - call.begun))
    if not groups:
        return ""
    head = ("collective", "algorithm", "calls", "median size (bytes)", "median time (ms)")
    rows = []
    for (what, algorithm), calls in groups.items():
        nbytes = statistics.median(size for size, _ in calls)
        seconds = statistics.median(took for _, took in calls)
        cells = (what, algorithm, f"{len(calls)}", f"{nbytes:,.0f}", f"{1e3 * seconds:.3f}")
        rows.append(dict(zip(head, cells, strict=True)))
    sent = max((record.get("sent_bytes", 0) for record in facts.of_kind("step")), default=0)
    total = f"<p>Sent per rank in the latest job: {sent / 1e9:,.2f} GB.</p>" if sent else ""
    return f"<p>The most recent collectives on rank 0.</p>{columns(rows)}{total}"


FILE = "report.html"
STYLE = Path(__file__).with_name("style.css")
POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'; "
    "form-action 'none'"
)
STATES = {  # end state -> label and CSS class
    "finished": ("finished", "good"),
    "stopped": ("stopped by a signal", "wait"),
    "running": ("running", "wait"),
    "error": ("failed", "bad"),
    "watchdog": ("aborted by the watchdog", "bad"),
    "": ("killed or crashed", "bad"),
    "unknown": ("status unknown", "wait"),
}
LONGEST = 300  # maximum length of a displayed value


def write_report(runs: Sequence[RunFacts], path: Path) -> list[list[Advice]]:
    """Write the report of one run, or a comparison of several runs.

    Args:
        runs: At least one run.
        path: The output file, which is replaced if it exists.

    Returns:
        The advice for each run.

    Raises:
        OSError: The file cannot be written.
    """
    advice = [advise(run) for run in runs]
    write_output(path, render(runs, advice).encode("utf-8", "replace"))
    return advice


def render(runs: Sequence[RunFacts], advice: Sequence[Sequence[Advice]]) -> str:
    """Return the complete HTML page."""
    title = runs[0].folder.name if len(runs) == 1 else f"{len(runs)} runs"
    body = "".join(_single_run(runs[0], advice[0]) if len(runs) == 1 else _comparison(runs, advice))
    created, style = time.strftime("%Y-%m-%d %H:%M"), BASE.read_text() + STYLE.read_text()
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        f'<meta http-equiv="Content-Security-Policy" content="{POLICY}">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>{style}</style></head><body>\n{body}"
        f"<footer>mpidl {mpidl.__version__}, {created}</footer></body></html>\n"
    )


def _single_run(facts: RunFacts, advice: Sequence[Advice]) -> Iterator[str]:
    """Yield the HTML of the report of one run."""
    yield f"<header><h1>{escape(facts.folder.name)}</h1>{_status(facts)}</header><main>"
    yield from _body(facts, advice, draw_pictures(facts))
    yield "</main>"


def _status(facts: RunFacts) -> str:
    """Return the HTML of a run's state and one-line summary."""
    word, color = STATES.get(facts.how, STATES[""])
    return f'<span class="pill {color}">{word}</span><small>{escape(_describe(facts))}</small>'


def _body(facts: RunFacts, advice: Sequence[Advice], pictures: str = "") -> Iterator[str]:
    yield _card("Result", describe_result(facts))
    yield pictures
    yield _card("Confusion matrix", _confusion(facts))
    yield _card("Recommendations", _advice_list(advice, begun=facts.last_step > 0))
    yield f'<section class="figures">{"".join(_figures(facts))}</section>'
    yield f'<section class="charts">{"".join(map(draw_chart, run_charts(facts)))}</section>'
    yield _card("Time breakdown", describe_parts(facts))
    yield _card("Communication", describe_exchanges(facts))
    yield _card("Interruptions", _interruptions(facts))
    yield _card("Data", _data(facts))
    yield _card(
        "Command" if facts.is_script else "Non-default settings",
        table(changed_settings(settings_of_result(facts)))
        + "".join(f"<p>Changed {escape(line)}</p>" for line in describe_history(facts)),
    )
    yield _card("Environment", _environment(facts))


def _describe(facts: RunFacts) -> str:
    """Return a summary such as "mlp, 269,322 parameters; allreduce on 2 ranks, 1 node"."""
    settings, nodes = facts.settings, {rank.node for rank in facts.ranks}
    parts = [str(settings.get("model.name", settings.get(SCRIPT, "a model")))]
    if facts.parameters:
        parts[0] += f", {facts.parameters:,} parameters"
    if facts.ranks:
        ranks, hosts = len(facts.ranks), len(nodes)
        text = f"{settings.get('sync.strategy', 'trained')} on {ranks} rank{'s' * (ranks > 1)}"
        parts.append(f"{text}, {hosts} node{'s' * (hosts > 1)}")
    return "; ".join(parts)


def _advice_list(advice: Sequence[Advice], *, begun: bool) -> str:
    if not advice and not begun:
        return "<p>No step has been recorded yet.</p>"
    if not advice:
        return "<p>Nothing to change: no training or performance problem was detected.</p>"
    items = (f"<li><b>{_sentence(tip.what)}</b> {_sentence(tip.remedy)}</li>" for tip in advice)
    return f'<ol class="advice">{"".join(items)}</ol>'


def _sentence(text: str) -> str:
    return f"{escape(text[:1].upper() + text[1:])}."


def _figures(facts: RunFacts) -> Iterator[str]:
    """Yield the headline numbers."""
    name = choose_ranking_metric([facts])
    metric = name.replace("_", " ")
    if facts.best is not None:
        yield _figure(format_metric(name, facts.best[name]), f"best {facts.split} {metric}")
    if facts.final_test is not None and name in facts.final_test:
        value = format_metric(name, facts.final_test[name])
        yield _figure(value, f"test {metric} of the best checkpoint")
    yield _figure(f"{facts.last_step:,}", "steps")
    speed = newest_speed(facts.records)
    if speed:
        yield _figure(write_rate(speed), "samples/s")
    if facts.is_script and facts.step_seconds():
        yield _figure(f"{1e3 * facts.step_seconds():,.1f} ms", "per step")
    seconds = total_seconds(facts.records)
    if seconds:
        yield _figure(_duration(seconds), "training time")
    memory = max((rank.memory for rank in facts.ranks), default=0)
    if memory:
        yield _figure(f"{memory / 2**30:.2f} GiB", "peak memory per rank")


def _figure(value: str, name: str) -> str:
    return f"<div><b>{escape(value)}</b><span>{escape(name)}</span></div>"


def _duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {rest} s" if minutes else f"{seconds:.1f} s"


def _confusion(facts: RunFacts) -> str:
    """Return the confusion matrix as a table whose cells are shaded by their share of the row."""
    if (confusion := read_confusion(facts.folder, facts.records)) is None:
        return ""
    names = [escape(shorten(name)) for name in facts.class_names(len(confusion.counts))]
    matrix = np.array(confusion.counts)
    shown = np.flatnonzero(matrix.sum(axis=0) + matrix.sum(axis=1))  # grades may start at 3
    names = [names[index] for index in shown]
    rows = ["<th>true \\ predicted</th>" + "".join(f"<th>{name}</th>" for name in names)]
    for name, counts in zip(names, matrix[np.ix_(shown, shown)].tolist(), strict=True):
        shades = (f"#3f6fb5{160 * count // max(sum(counts), 1):02x}" for count in counts)
        cells = (
            f'<td style="background:{shade}">{count:,}</td>'
            for shade, count in zip(shades, counts, strict=True)
        )
        rows.append(f"<th>{name}</th>{''.join(cells)}")
    body = "".join(f"<tr>{row}</tr>" for row in rows)
    caption = f"<p>On the {escape(confusion.split)} data, after step {confusion.step:,}.</p>"
    return f'{caption}<div class="scroll"><table class="matrix">{body}</table></div>'


def _interruptions(facts: RunFacts) -> str:
    rows = [
        {
            "resumed at step": f"{repeat.step:,}",
            "steps repeated": f"{repeat.steps:,}",
            "time lost": _duration(repeat.seconds) if repeat.steps else "-",
            "ranks": str(repeat.ranks or "-"),
        }
        for repeat in facts.repeats
    ]
    lost = [
        {"after step": f"{r['step']:,}", "failed ranks": r.get("lost"), "ranks": r.get("ranks")}
        for r in facts.records
        if r["kind"] == "recovery"
    ]
    text = columns(rows) + columns(lost)
    text += "".join(f"<p>{escape(line)}</p>" for line in read_verification(facts.folder).lines)
    if facts.damaged:
        lines = "1 damaged line" if facts.damaged == 1 else f"{facts.damaged:,} damaged lines"
        text += f"<p>Skipped {lines} in metrics.jsonl.</p>"
    return text


def _data(facts: RunFacts) -> str:
    rows = []
    for name, manifest in facts.data.items():
        for field, spec in manifest.fields.items():
            shape = " x ".join(map(str, spec.shape)) or "1"
            rows.append(
                {
                    "dataset": f"{name}: {manifest.samples:,} samples",
                    "field": field,
                    "role": spec.role,
                    "shape and dtype": f"{shape} {spec.dtype}",
                    "classes": f"{spec.classes:,}" if spec.classes else "",
                    "names": ", ".join(spec.class_names or ()),
                    "columns": _column_types(manifest.plan or OPEN, field, spec),
                }
            )
    names = (
        (key, facts.settings.get(key)) for key in ("data.train", "data.validation", "data.test")
    )
    return columns(rows) + table({k: v for k, v in names if is_custom_dataset(str(v))})


def _column_types(plan: ReadingPlan, name: str, field: Field) -> str:
    """Return the table columns that make up a field, as in "age, soil (3 categories)"."""
    if name not in ("features", "label") or not plan.columns:
        return ", ".join(field.columns)
    stored = list(dict.fromkeys(column.partition("=")[0] for column in field.columns))
    places = {column: place for place, column in enumerate(stored)}
    entries = [
        (column, entry)
        for column, entry in plan.columns.items()
        if entry.role == field.role or column in field.columns
    ]
    entries.sort(key=lambda pair: places.get(pair[0], len(places)))
    return ", ".join(
        f"{column} ({len(entry.words)} categories)" if entry.kind == "word" else column
        for column, entry in entries
    )


def _environment(facts: RunFacts) -> str:
    if facts.meta is None or not facts.meta.origins:
        return ""
    origin = facts.meta.origins[-1]
    return table(origin.environment | ({"revision": origin.revision} if origin.revision else {}))


def _comparison(runs: Sequence[RunFacts], advice: Sequence[Sequence[Advice]]) -> Iterator[str]:
    """Yield the combined charts, the results table, and a collapsible report for each run."""
    order = rank_runs(runs)
    runs, advice = [runs[number] for number in order], [advice[number] for number in order]
    names = [f"{number}: {name}" for number, name in enumerate(_short_names(runs), 1)]
    yield f"<header><h1>{len(runs)} runs</h1></header><main>"
    charts = comparison_charts(runs, [name[: 28 if len(runs) <= 4 else 16] for name in names])
    yield f'<section class="charts">{"".join(map(draw_chart, charts))}</section>'
    rows = [
        {
            "run": name,
            **_result(run, choose_ranking_metric(runs)),
            **{key: plain_value(value) for key, value in details.items()},
        }
        for name, run, details in zip(names, runs, differences(runs), strict=True)
    ]
    yield _card("Results (best first) and differing settings", columns(rows))
    for name, run, details in zip(names, runs, advice, strict=True):
        yield f"<details><summary><b>{escape(name)}</b> {_status(run)}</summary>"
        yield from _body(run, details)
        yield "</details>"
    yield "</main>"


def _short_names(runs: Sequence[RunFacts]) -> list[str]:
    """Return the run directories relative to their common parent."""
    folders = [run.folder.absolute() for run in runs]
    common = os.path.commonpath([folder.parent for folder in folders])
    return [str(folder.relative_to(common)) for folder in folders]


def _result(facts: RunFacts, metric: str) -> dict[str, str]:
    """Return the best validation metrics of a run."""
    best = facts.best or {}
    names = dict.fromkeys((metric, facts.metric, "loss"))
    cells = {name: format_metric(name, best[name]) if name in best else "-" for name in names}
    if facts.comparison is not None and facts.comparison.baselines:
        cells["baseline"] = facts.comparison.final.describe_briefly()
    return cells


def _card(title: str, text: str) -> str:
    """Return a titled section, or "" if it has no content."""
    return f'<section class="card"><h2>{escape(title)}</h2>{text}</section>' if text else ""


def table(values: Mapping[str, Any]) -> str:
    """Return a two-column HTML table of names and values."""
    rows = (
        f"<tr><th>{escape(k)}</th><td>{escape(shorten(v))}</td></tr>" for k, v in values.items()
    )
    text = "".join(rows)
    return f'<div class="scroll"><table class="pairs">{text}</table></div>' if text else ""


def columns(rows: Sequence[Mapping[str, Any]]) -> str:
    """Return an HTML table with one column for each key that occurs in any row."""
    if not rows:
        return ""
    names = list(dict.fromkeys(name for row in rows for name in row))
    head = "".join(f"<th>{escape(name)}</th>" for name in names)
    lines = ("".join(_cell(row.get(name, "")) for name in names) for row in rows)
    body = "".join(f"<tr>{line}</tr>" for line in lines)
    return f'<div class="scroll"><table><tr>{head}</tr>{body}</table></div>'


def _cell(value: Any) -> str:
    """Return an HTML table cell. The CSS class "wide" lets a long text wrap."""
    text = shorten(value)
    attribute = ' class="wide"' if len(text) > 40 else ""
    return f"<td{attribute}>{escape(text)}</td>"


def shorten(value: Any) -> str:
    """Format a value for a table cell, truncated to `LONGEST` characters."""
    text = plain_value(value)
    return text if len(text) <= LONGEST else f"{text[:LONGEST]} ..."
