"""The report of a run, or of several beside each other: one HTML file that needs nothing else.

Texts of users (paths, settings, names of classes) are escaped, and the page may load and run
nothing.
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

import mpidl
from mpidl.config import build_config
from mpidl.config.load import WRITER
from mpidl.data.custom.names import is_custom_dataset
from mpidl.errors import MpidlError
from mpidl.options import full_names
from mpidl.own.allowed import distrust
from mpidl.own.code import is_code
from mpidl.report import BASE
from mpidl.report.advice import Advice, advise
from mpidl.report.charts import draw_bars, draw_comparison, draw_run
from mpidl.report.facts import PARTS, STEP, Rank, RunFacts, differences, newest_speed, total_seconds
from mpidl.storage import write_output
from mpidl.task import format_metric

# Settings that choose which others there are
CHOICES = ("optim.name", "sync.strategy", "loss.name", "task.name")


def changed_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Those with another value than the default, by name.

    Args:
        settings: All of a run, by name.
    """
    names = [name for name in (*CHOICES, "model.name") if isinstance(settings.get(name), str)]
    names = [name for name in names if not is_code(settings[name])]  # a report runs no user code
    usual = _defaults({name: settings[name] for name in names}) | _defaults({}, CHOICES)
    found = {}
    for name, value in settings.items():
        changed = plain_value(usual.get(name)) != plain_value(value)
        is_own = changed or name in ("model.name", "data.train")
        if is_own and not name.startswith(f"{WRITER}."):
            found[name] = value
    return found


def _defaults(chosen: Mapping[str, str], wanted: Collection[str] = ()) -> dict[str, Any]:
    """All settings of a run that says no more; `wanted`: only these."""
    tree: dict[str, dict[str, Any]] = {"data": {"train": "data"}}
    for name, value in chosen.items():
        section, _, key = name.partition(".")
        tree.setdefault(section, {})[key] = value
    try:
        found = dict(full_names(build_config(distrust(tree), "defaults").to_tree()))
    except MpidlError:  # chosen in a release that knew other names
        return {}
    return {name: value for name, value in found.items() if not wanted or name in wanted}


def plain_value(value: Any) -> str:
    """A value as it stands in a configuration."""
    return value if isinstance(value, str) else json.dumps(value, default=str)


MOST_RANKS = 12  # that have a bar of their own
WORDS = list(PARTS.values())


def describe_parts(facts: RunFacts) -> str:
    """A bar for each rank, and the milliseconds of a step."""
    if not facts.steps or not any(rank.seconds for rank in facts.ranks):
        return ""
    chosen, note = _choose(facts.ranks)
    bars = [
        (f"rank {rank.number}", {PARTS[part]: own for part, own in rank.seconds.items()})
        for rank in chosen
    ]
    return draw_bars(bars, WORDS) + note + _table(facts) + _efficiency(facts)


def _choose(ranks: Sequence[Rank]) -> tuple[Sequence[Rank], str]:
    """All ranks if they are few, else the slowest ones, the one in the middle, and the fastest."""
    if len(ranks) <= MOST_RANKS:
        return ranks, ""
    order = sorted(ranks, key=lambda rank: -rank.computing)
    chosen = [*order[: MOST_RANKS - 2], order[len(order) // 2], order[-1]]
    return chosen, (
        f"<p>Of {len(ranks):,} ranks: the {MOST_RANKS - 2} that compute longest, the one in the "
        "middle, and the fastest.</p>"
    )


def _table(facts: RunFacts) -> str:
    """Of each part of a step: the middle rank, the slowest one, and the share of the step."""
    step = facts.step_seconds()
    rows = []
    for part in STEP:
        times = [rank.seconds.get(part, 0.0) / facts.steps for rank in facts.ranks]
        slowest = max(facts.ranks, key=lambda rank: rank.seconds.get(part, 0.0))
        middle = statistics.median(times)
        share = 100 * middle / step if step else 0
        cells = (PARTS[part], f"{1e3 * middle:.2f}", f"{share:.0f} %", f"{1e3 * max(times):.2f}")
        rows.append((*cells, f"rank {slowest.number}, {slowest.node}"))
    rows.append(("a step", f"{1e3 * step:.2f}", "", "", ""))
    head = "<tr><th>part</th><th>ms</th><th>share</th><th>slowest ms</th><th>where</th></tr>"
    body = "".join(
        f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in cells)}</tr>" for cells in rows
    )
    return f'<div class="scroll"><table>{head}{body}</table></div>'


def _efficiency(facts: RunFacts) -> str:
    """How much of a step is computing, measured and predicted."""
    step, ranks = facts.step_seconds(), len(facts.ranks)
    computing = statistics.fmean(rank.computing for rank in facts.ranks) / facts.steps
    if ranks < 2 or not step or not computing or not facts.parameters:
        return ""
    nodes = [rank.node for rank in facts.ranks]
    from mpidl.performance.machine import Machine
    from mpidl.performance.step import Work, plan_step

    machine = Machine(ranks_per_node=max(map(nodes.count, nodes)))
    planned = plan_step(machine, ranks, Work(4 * facts.parameters, computing))
    return (
        f"<p>Ranks compute in {100 * min(computing / step, 1):.0f} % of a step; <code>mpidl plan"
        f"</code> predicts {100 * planned.efficiency:.0f} % for this model on nodes with links of "
        "100 Gbit/s.</p>"
    )


def describe_exchanges(facts: RunFacts) -> str:
    """The last collectives of a rank by what they are and how they were done."""
    found: dict[tuple[str, str], list[tuple[int, float]]] = defaultdict(list)
    for one in facts.exchanges:
        if one.state == "done" and one.nbytes:
            name = (one.what, one.algorithm.replace("_", " "))
            found[name].append((one.nbytes, one.ended - one.begun))
    if not found:
        return ""
    head = "<tr><th>exchange</th><th>algorithm</th><th>number</th><th>bytes</th><th>ms</th></tr>"
    rows = []
    for (what, algorithm), calls in found.items():
        nbytes = statistics.median(size for size, _ in calls)
        seconds = statistics.median(took for _, took in calls)
        cells = (what, algorithm, f"{len(calls)}", f"{nbytes:,.0f}", f"{1e3 * seconds:.3f}")
        rows.append(f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in cells)}</tr>")
    sent = max((record.get("sent_bytes", 0) for record in facts.of_kind("step")), default=0)
    total = f"<p>A rank has sent {sent / 1e9:,.2f} GB in the newest job.</p>" if sent else ""
    note = "<p>The last ones of rank 0, in the middle of each kind.</p>"
    return f'{note}<div class="scroll"><table>{head}{"".join(rows)}</table></div>{total}'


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
