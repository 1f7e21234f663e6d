"""The report of a run, or of several beside each other: one HTML file that needs nothing else.

Texts of users (paths, settings, names of classes) are escaped, and the page may load and run
nothing.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

import mpidl
from mpidl.data.custom.names import is_custom_dataset
from mpidl.report import BASE
from mpidl.report.advice import advise
from mpidl.report.advice.rule import Advice
from mpidl.report.curves import draw_comparison, draw_run
from mpidl.report.defaults import changed_settings, plain_value
from mpidl.report.facts import RunFacts
from mpidl.report.runs import differences, total_seconds
from mpidl.report.speed import newest_speed
from mpidl.report.timing import describe_exchanges, describe_parts
from mpidl.storage import write_output
from mpidl.task import format_metric

FILE = "report.html"
STYLE = Path(__file__).with_name("style.css")
POLICY = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"
STATES = {  # how a run ended -> the word and its color
    "finished": ("finished", "good"),
    "stopped": ("stopped by a signal", "wait"),
    "running": ("running", "wait"),
    "error": ("failed", "bad"),
    "watchdog": ("ended by the watchdog", "bad"),
    "": ("ended without a word", "bad"),
    "unknown": ("has no record of its ranks", "wait"),
}
LONGEST = 300  # characters of a value


def write_report(runs: Sequence[RunFacts], path: Path) -> list[list[Advice]]:
    """Write the report of one run, or of several beside each other.

    Args:
        runs: At least one.
        path: The file; an older one is replaced.

    Returns:
        What each run could do better.

    Raises:
        OSError: It cannot be written.
    """
    advice = [advise(one) for one in runs]
    write_output(path, render(runs, advice).encode("utf-8", "replace"))
    return advice


def render(runs: Sequence[RunFacts], advice: Sequence[Sequence[Advice]]) -> str:
    """The whole page."""
    title = runs[0].folder.name if len(runs) == 1 else f"{len(runs)} runs"
    body = "".join(_one(runs[0], advice[0]) if len(runs) == 1 else _several(runs, advice))
    made, style = time.strftime("%Y-%m-%d %H:%M"), BASE.read_text() + STYLE.read_text()
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        f'<meta http-equiv="Content-Security-Policy" content="{POLICY}">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>{style}</style></head><body>\n{body}"
        f"<footer>mpidl {mpidl.__version__}, {made}</footer></body></html>\n"
    )


def _one(facts: RunFacts, advice: Sequence[Advice]) -> Iterator[str]:
    """A run, from the answer to the details."""
    word, color = STATES.get(facts.how, STATES[""])
    yield f'<header><h1>{escape(facts.folder.name)}</h1><span class="pill {color}">{word}</span>'
    yield f"<small>{escape(_describe(facts))}</small></header><main>"
    yield from _body(facts, advice)
    yield "</main>"


def _body(facts: RunFacts, advice: Sequence[Advice]) -> Iterator[str]:
    yield _card("What to change", _list(advice, begun=facts.last_step > 0))
    yield f'<section class="figures">{"".join(_figures(facts))}</section>'
    yield f'<section class="charts">{"".join(draw_run(facts))}</section>'
    yield _card("Where the time goes", describe_parts(facts))
    yield _card("Exchanges between ranks", describe_exchanges(facts))
    yield _card("Interruptions", _interruptions(facts))
    yield _card("Data", _data(facts))
    yield _card("Settings that are not the defaults", table(changed_settings(facts.settings)))
    yield _card("Environment", _environment(facts))


def _describe(facts: RunFacts) -> str:
    """One line: "mlp, 269,322 parameters; allreduce on 2 ranks of 1 node"."""
    settings, nodes = facts.settings, {rank.node for rank in facts.ranks}
    parts = [str(settings.get("model.name", "a model"))]
    if facts.parameters:
        parts[0] += f", {facts.parameters:,} parameters"
    if facts.ranks:
        ranks, hosts = len(facts.ranks), len(nodes)
        text = f"{settings.get('sync.strategy', 'trained')} on {ranks} rank{'s' * (ranks > 1)}"
        parts.append(f"{text} of {hosts} node{'s' * (hosts > 1)}")
    return "; ".join(parts)


def _list(advice: Sequence[Advice], *, begun: bool) -> str:
    if not advice and not begun:
        return "<p>It is too early to say: no step has been recorded yet.</p>"
    if not advice:
        return "<p>Nothing was found that would make this run better or faster.</p>"
    items = (f"<li><b>{_sentence(one.what)}</b> {_sentence(one.remedy)}</li>" for one in advice)
    return f'<ol class="advice">{"".join(items)}</ol>'


def _sentence(text: str) -> str:
    return f"{escape(text[:1].upper() + text[1:])}."


def _figures(facts: RunFacts) -> Iterator[str]:
    """The few numbers that everybody asks for."""
    metric = facts.metric.replace("_", " ")
    if facts.best is not None:
        value = format_metric(facts.metric, facts.best[facts.metric])
        yield _figure(value, f"best {facts.split} {metric}")
    if facts.final_test is not None:
        value = format_metric(facts.metric, facts.final_test[facts.metric])
        yield _figure(value, f"test {metric} of the best checkpoint")
    yield _figure(f"{facts.last_step:,}", "steps")
    speed = newest_speed(facts.records)
    if speed:
        yield _figure(f"{speed:,.0f}", "samples a second")
    seconds = total_seconds(facts.records)
    if seconds:
        yield _figure(_duration(seconds), "of training")
    memory = max((rank.memory for rank in facts.ranks), default=0)
    if memory:
        yield _figure(f"{memory / 2**30:.2f} GiB", "memory of the largest rank")


def _figure(value: str, name: str) -> str:
    return f"<div><b>{escape(value)}</b><span>{escape(name)}</span></div>"


def _duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {rest} s" if minutes else f"{seconds:.1f} s"


def _interruptions(facts: RunFacts) -> str:
    rows = [
        {
            "went on at step": f"{repeat.step:,}",
            "steps taken again": f"{repeat.steps:,}",
            "time lost": _duration(repeat.seconds) if repeat.steps else "-",
            "ranks": str(repeat.ranks or "-"),
        }
        for repeat in facts.repeats
    ]
    lost = [
        {"after step": f"{one['step']:,}", "lost": one.get("lost"), "ranks": one.get("ranks")}
        for one in facts.records
        if one["kind"] == "recovery"
    ]
    text = columns(rows) + columns(lost)
    if facts.damaged:
        lines = "1 damaged line" if facts.damaged == 1 else f"{facts.damaged:,} damaged lines"
        text += f"<p>Without {lines} of metrics.jsonl.</p>"
    return text


def _data(facts: RunFacts) -> str:
    rows = []
    for name, manifest in facts.data.items():
        for field, one in manifest.fields.items():
            shape = " x ".join(map(str, one.shape)) or "1"
            rows.append(
                {
                    "data set": f"{name}: {manifest.samples:,} samples",
                    "field": field,
                    "is": one.role,
                    "of a sample": f"{shape} {one.dtype}",
                    "classes": f"{one.classes:,}" if one.classes else "",
                }
            )
    names = (
        (key, facts.settings.get(key)) for key in ("data.train", "data.validation", "data.test")
    )
    return columns(rows) + table({k: v for k, v in names if is_custom_dataset(str(v))})


def _environment(facts: RunFacts) -> str:
    if facts.meta is None or not facts.meta.origins:
        return ""
    origin = facts.meta.origins[-1]
    return table(origin.environment | ({"revision": origin.revision} if origin.revision else {}))


def _several(runs: Sequence[RunFacts], advice: Sequence[Sequence[Advice]]) -> Iterator[str]:
    """The curves together, a table with the settings that differ, and each run to be unfolded."""
    order = sorted(range(len(runs)), key=lambda number: _place(runs[number]))
    runs, advice = [runs[number] for number in order], [advice[number] for number in order]
    names = [f"{number}: {name}" for number, name in enumerate(_short_names(runs), 1)]
    yield f"<header><h1>{len(runs)} runs</h1></header><main>"
    yield f'<section class="charts">{"".join(draw_comparison(runs, names))}</section>'
    rows = [
        {"run": name, **_result(one), **{key: plain_value(value) for key, value in own.items()}}
        for name, one, own in zip(names, runs, differences(runs), strict=True)
    ]
    yield _card("Results, the best first, and the settings that differ", columns(rows))
    for name, one, own in zip(names, runs, advice, strict=True):
        word, color = STATES.get(one.how, STATES[""])
        yield f'<details><summary><b>{escape(name)}</b> <span class="pill {color}">{word}</span>'
        yield f"<small>{escape(_describe(one))}</small></summary>"
        yield from _body(one, own)
        yield "</details>"
    yield "</main>"


def _place(facts: RunFacts) -> tuple[bool, str, float]:
    """By which runs are sorted: the best first, and last those without a result."""
    if facts.best is None:
        return True, "", 0.0
    value = float(facts.best[facts.metric])
    return False, facts.metric, -value if facts.is_larger_better(facts.metric) else value


def _short_names(runs: Sequence[RunFacts]) -> list[str]:
    """The folders of runs, without what all have in common."""
    folders = [one.folder.absolute() for one in runs]
    common = os.path.commonpath([folder.parent for folder in folders])
    return [str(folder.relative_to(common)) for folder in folders]


def _result(facts: RunFacts) -> dict[str, str]:
    """Return the best validation metrics of a run."""
    best = facts.best or {}
    names = dict.fromkeys((facts.metric, "loss"))
    return {name: format_metric(name, best[name]) if name in best else "-" for name in names}


def _card(title: str, text: str) -> str:
    """A section; nothing where it is empty."""
    return f'<section class="card"><h2>{escape(title)}</h2>{text}</section>' if text else ""


def table(values: Mapping[str, Any]) -> str:
    """Names and values below each other."""
    rows = (
        f"<tr><th>{escape(k)}</th><td>{escape(shorten(v))}</td></tr>" for k, v in values.items()
    )
    text = "".join(rows)
    return f'<div class="scroll"><table class="pairs">{text}</table></div>' if text else ""


def columns(rows: Sequence[Mapping[str, Any]]) -> str:
    """A table with a line for each row; the names of its columns are those of all rows."""
    if not rows:
        return ""
    names = list(dict.fromkeys(name for row in rows for name in row))
    head = "".join(f"<th>{escape(name)}</th>" for name in names)
    lines = (
        "".join(f"<td{_wide(text)}>{escape(text)}</td>" for text in _cells(row, names))
        for row in rows
    )
    body = "".join(f"<tr>{line}</tr>" for line in lines)
    return f'<div class="scroll"><table><tr>{head}</tr>{body}</table></div>'


def _cells(row: Mapping[str, Any], names: Sequence[str]) -> Iterator[str]:
    return (shorten(row.get(name, "")) for name in names)


def _wide(text: str) -> str:
    """Long texts may be broken."""
    return ' class="wide"' if len(text) > 40 else ""


def shorten(value: Any) -> str:
    """A value as it stands in a configuration, unless it is very long."""
    text = plain_value(value)
    return text if len(text) <= LONGEST else f"{text[:LONGEST]} ..."
