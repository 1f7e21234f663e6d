"""The first sections of a run's report: the model beside its baselines, and the pictures."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape

from mpidl.report.comparison import BaselineComparison
from mpidl.report.facts import RunFacts
from mpidl.report.pictures.maps import draw_maps
from mpidl.report.stored import PICTURES
from mpidl.report.svg import draw_chart
from mpidl.task import format_metric, is_larger_better

MAX_NAME = 80  # characters


def describe_result(facts: RunFacts) -> str:
    """Return the verdict and the table of scores as HTML, or why there are no baselines."""
    comparison = facts.comparison
    if facts.is_script:
        return ""
    if comparison is None:
        return "<p>There is no baseline yet: they are computed when a run finishes.</p>"
    text = ""
    final = comparison.final
    leaks = [leak for leak in comparison.leaks or () if leak.split in ("", final.split)]
    if final.baselines:
        style = "good" if final.verdict == "beats" and not leaks else "wait"
        verdict, _, numbers = final.describe().partition("\n")
        text = _highlight(verdict, "bad" if final.needs_warning else style)
        text += f"<p><small>{escape(numbers.strip())}</small></p>"
    text += "".join(_highlight(leak.what, "bad") for leak in leaks)
    if comparison.model:
        splits = [each.whole for each in (comparison.test, comparison) if each is not None]
        sizes = " and ".join(f"{each.samples:,} {escape(each.split)}" for each in splits)
        text += (
            f'<div class="scroll"><table class="scores">{"".join(_list_rows(splits))}</table>'
            f"</div><p><small>On {sizes} samples, after step {comparison.step:,}. The best value "
            "of each split is bold.</small></p>"
        )
        if relative := final.describe_relative_errors(is_complete=True):
            text += f"<p>{escape(f'{final.split} {relative}'.strip())}</p>"
        if comparison.step == 0 and facts.settings.get("model.weights"):
            text += "<p>The best checkpoint is the initial model (model.weights).</p>"
        elif comparison.step == 0 and facts.settings.get("task.linear_path"):
            text += "<p>The best checkpoint is the linear model (task.linear_path).</p>"
    if comparison.reason:
        start = "Some baselines are missing" if comparison.baselines else "There is no baseline"
        text += f"<p>{start}: {escape(comparison.reason)}.</p>"
    return text


def _highlight(sentence: str, style: str) -> str:
    return f'<p class="verdict {style}">{escape(sentence[:1].upper() + sentence[1:])}.</p>'


def _list_rows(splits: Sequence[BaselineComparison]) -> Iterator[str]:
    """Yield a table with a group of columns for each split: the model, then its baselines."""
    groups = (f'<th colspan="{1 + len(s.baselines)}">{escape(s.split)}</th>' for s in splits)
    yield f'<tr class="splits"><th></th>{"".join(groups)}</tr>'
    names = ["metric"]
    for split in splits:
        names += ["model", *(baseline.title for baseline in split.ranked)]
    yield f"<tr>{''.join(f'<th>{escape(name)}</th>' for name in names)}</tr>"
    for key, label in _label_metrics(splits[0]).items():
        if all(key in split.model for split in splits):
            cells = (_format_cells(key, [s.model, *(b.metrics for b in s.ranked)]) for s in splits)
            yield f"<tr><th>{escape(label[:MAX_NAME])}</th>{''.join(cells)}</tr>"


def _label_metrics(comparison: BaselineComparison) -> dict[str, str]:
    """Return the label of each row by the key of its metric, with the deciding rows first."""
    labels = {}
    quantities = comparison.quantities
    for quantity in quantities if len(quantities) > 1 else ():
        units = f" ({quantity.units})" if quantity.units else ""
        labels[quantity.key] = f"rmse of {quantity.name}{units}"
    overall = [name for name in comparison.model if "[" not in name]
    for name in dict.fromkeys((comparison.metric, *overall)):
        if not comparison.has_units(name):
            labels.setdefault(name, name.replace("_", " "))
        elif not comparison.pools_units:
            units = quantities[0].units if quantities else ""
            labels[name] = f"{name} ({units})" if units else name
    return labels


def _format_cells(key: str, columns: list[dict[str, float]]) -> str:
    known = [metrics[key] for metrics in columns if key in metrics]
    best = max(known) if is_larger_better(key) else min(known)
    cells = []
    for metrics in columns:
        text = format_metric(key, metrics[key]) if key in metrics else "-"
        is_best = len(known) > 1 and metrics.get(key) == best
        cells.append(f"<td><b>{text}</b></td>" if is_best else f"<td>{text}</td>")
    return "".join(cells)


def draw_pictures(facts: RunFacts) -> str:
    """Return the stored pictures as HTML."""
    pictures = PICTURES.read(facts.folder)
    if pictures is None:
        return ""
    notes = [pictures.note] if pictures.note else []
    try:
        charts = "".join(map(draw_chart, pictures.charts))
        text = f'<section class="charts">{charts}</section>' if charts else ""
        text += "".join(map(draw_maps, pictures.maps))
    except (ArithmeticError, LookupError, StopIteration, TypeError, ValueError) as error:
        text = ""
        notes.append(f"The pictures cannot be drawn: {error}.")
    if text:
        notes.insert(0, f"From the {facts.split} data, after step {pictures.step:,}.")
    return f"{text}<p><small>{escape(' '.join(notes))}</small></p>" if notes else ""
