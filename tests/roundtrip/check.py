"""Reads a generated table as `mpidl shard` does, and compares the result with the truth."""

from __future__ import annotations

import argparse
import traceback
from collections import Counter
from contextlib import ExitStack
from datetime import datetime
from functools import cache
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest import mock

import numpy as np

from mpidl.cli.arguments import ReadingOptions
from mpidl.comm.context import together
from mpidl.data.schema.plan import OPEN, ReadingPlan, SeriesPlan
from mpidl.data.sources.source import Source
from mpidl.errors import MpidlError
from mpidl.importers.common.series.order import order_steps
from mpidl.importers.formats import open_source
from tests.roundtrip.dialects import Dialect, draw_dialect, write_table
from tests.roundtrip.truth import Column, Truth, draw_truth
from tests.support.thread_ranks import on_ranks

# Smaller limits, with which ordinary tables also span many blocks and are split among the ranks
SMALL_LIMITS = {
    "mpidl.importers.tables.text.blocks.BLOCK": 4096,
    "mpidl.importers.tables.text.table._SMALL": 0,
    "mpidl.importers.tables.scan.TEXT_BYTES": 2048,
}
PASSED = ("exact", "exact with an option")


class Outcome(NamedTuple):
    """The result for one seed. `verdict` is in `PASSED`, or is wrong, undecidable or crash."""

    verdict: str
    detail: str
    dialect: Dialect


def round_trip(seed: int, folder: Path, context=None) -> Outcome:
    """Write and read one table, on 1 to 3 threads as ranks or else on the ranks of `context`."""
    rng = Random(seed)
    large = seed % 200 == 199
    truth = draw_truth(rng, large=large)
    dialect = draw_dialect(rng, truth)
    ranks, has_small_limits = rng.randint(1, 3), not large and rng.random() < 0.3
    path = write_table(rng, truth, dialect, folder)
    if context is not None:  # all ranks read the file of rank 0
        path = Path(context.allgather_object(str(path), str)[0])

    def read(words: list[str]) -> list[str]:
        if context is not None or ranks == 1:
            return [_compare(path, truth, words, context)]
        return on_ranks(ranks, lambda rank: _compare(path, truth, words, rank))

    with ExitStack() as stack:
        for name, limit in SMALL_LIMITS.items() if has_small_limits else ():
            stack.enter_context(mock.patch(name, limit))
        outcome = Outcome(*_answer_errors(read, dialect), dialect)
    with together(context, "finishing"):  # before rank 0 overwrites the file
        return outcome


def _answer_errors(read, dialect: Dialect) -> tuple[str, str]:
    """Read until it succeeds, adding the true value of each option that an error names."""
    given: list[list[str]] = []
    while True:
        words = [word for option in given for word in option]
        try:
            difference = max(read(words))
        except MpidlError as error:
            named = [option for text, option in dialect.options.items() if text in str(error)]
            option = next((option for option in named if option not in given), None)
            if option is None:
                return "undecidable", f"{words} {error}"
            given.append(option)
        except Exception:
            return "crash", f"{words} {traceback.format_exc(-3)}"
        else:
            verdict = "wrong" if difference else PASSED[bool(given)]
            return verdict, f"{words} {difference}"


@cache
def _parse(*words: str) -> dict:
    """Convert command-line arguments to arguments of `open_source`."""
    given, unknown = _parser().parse_known_args(words)
    assert not unknown, unknown
    return ReadingOptions.take(vars(given)).for_source()


@cache
def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(exit_on_error=False)
    ReadingOptions.add_arguments(parser)
    return parser


def _compare(path: Path, truth: Truth, words: list[str], context) -> str:
    """Return the first difference from the truth, or "".

    The label, the series key and --missing mean state the task, so they do not count as options.
    """
    words = [*words, "--label", truth.label.name]
    words += ["--read", f"{truth.key.name}=series"] if truth.key else []
    options = _parse(*words) | {"missing": truth.has_gaps, "context": context}
    if truth.of_kind("time"):
        options["plan"] = ReadingPlan(series=SeriesPlan()).with_words(options.get("plan", OPEN))
    source = open_source([path], **options)
    with together(context, "comparing"):
        difference = _compare_fields(source, truth) or _compare_times(source, truth)
    if difference or truth.key or not truth.of_kind("id"):
        return difference
    known = {name: {} for name in source.fields["features"].columns}  # as a model reads it
    again = open_source([path], **options | {"known": known, "plan": source.plan})
    ids = list(again.keys) or [str(number) for number in again.read(0, again.samples).get("id", ())]
    return _compare_fields(again, truth) or _difference("id", ids, truth.of_kind("id")[0].values)


def _encode(column: Column) -> dict[str, list]:
    """Return the expected features of a column by name."""
    if column.kind != "word":
        return {column.name: [np.nan if value is None else value for value in column.values]}
    return {
        f"{column.name}={word}": [
            np.nan if cell is None else cell == word for cell in column.values
        ]
        for word in sorted(set(column.values) - {None})
    }


def _compare_fields(source: Source, truth: Truth) -> str:
    if source.samples != len(truth.label.values):
        return f"{source.samples} rows instead of {len(truth.label.values)}"
    arrays, expected = source.read(0, source.samples), {}
    for column in truth.of_kind("real", "count", "word", "flag"):
        expected |= {} if column is truth.label else _encode(column)
    if (names := source.fields["features"].columns) != tuple(expected):
        return f"features differ in order or in {sorted({*names} ^ {*expected})[:6]}"
    for actual, (name, values) in zip(arrays["features"].T, expected.items(), strict=True):
        if difference := _difference(name, actual, np.array(values, np.float32)):
            return difference
    if truth.label.kind == "word":
        classes = np.array(source.class_names)[arrays["label"]] if source.class_names else ()
        return _difference("label", classes, truth.label.values)
    return _difference("label", np.float32(arrays["label"]), np.float32(truth.label.values))


def _compare_times(source: Source, truth: Truth) -> str:
    for column in truth.of_kind("time"):
        seconds = np.array(
            [(time - datetime(1970, 1, 1)).total_seconds() for time in column.values]
        )
        keys = truth.key.values if truth.key else [""] * len(seconds)
        numbers = {key: number for number, key in enumerate(dict.fromkeys(keys))}
        rows = np.lexsort((seconds, [numbers[key] for key in keys]))
        steps = order_steps(source, "the table")
        order = np.arange(len(rows)) if steps.rows is None else steps.rows
        times = () if steps.times is None else steps.times
        stops = np.cumsum([*Counter(keys).values()])
        difference = _difference("order", order, rows) or _difference("ends", steps.stops, stops)
        if difference or source.plan.columns[column.name].form is None:
            return difference  # 1/2/2024 may remain undecided if the samples do not depend on it
        return _difference("time", times, seconds[rows])
    return ""


def _difference(name: str, actual, expected) -> str:
    actual, expected = np.asarray(actual), np.asarray(expected)
    if actual.shape != expected.shape:
        return f"{name}: {len(actual)} values instead of {len(expected)}"
    rows = np.flatnonzero((actual != expected) & ((actual == actual) | (expected == expected)))
    return "".join(f"{name}, row {n}: {actual[n]} instead of {expected[n]}" for n in rows[:1])
