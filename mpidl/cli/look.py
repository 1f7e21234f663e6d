"""Inspect data: fields, value ranges, class balance, missing values and storage layout.

DATA is a folder made by 'mpidl shard' or 'mpidl index', an HDF5 or NetCDF-4 file, or any raw input
that 'mpidl shard' accepts.
"""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from msgspec.structs import replace

from mpidl.base.log import logger, merge_notes, route_notes, to_printable
from mpidl.cli.arguments import (
    OpenFunction,
    Plaintext,
    ReadingOptions,
    Recipients,
    choose_opener,
)
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm import launcher
from mpidl.data.sources.source import name_files
from mpidl.errors import ConfigError, MpidlError
from mpidl.importers.opener.file import find_results
from mpidl.options import NotNegative

if TYPE_CHECKING:
    from mpidl.data.schema.plan import ReadingPlan
    from mpidl.importers.planning.inspection import FieldGroup

PLANNED = 10_000  # rows of a large table that are read to infer column types
COLUMNS = 6  # samples in a picture
BARS = 20  # classes that have a bar
WIDTH = 40  # of the longest bar
TEXT = 40  # characters of a name
SHOWN = 40  # maximum number of table columns, or of repeated arrays, to list


class LookCommand(Command, frozen=True):
    """Options of `mpidl look`.

    Attributes:
        data: A dataset, or raw files or a folder as for 'mpidl shard'.
        samples: Inspect N evenly spaced samples; 0 inspects all.
        picture: Plot a few samples to this file, such as samples.png.
        write: Write the inferred column types and axes to a TOML file, to edit and pass to --read.
        arguments: A keyword argument of the function of --open; may be given several times.
    """

    ACCESS = Duty((), data=("data",))

    data: Annotated[tuple[Path, ...], Positional()]
    samples: Annotated[NotNegative, Flag(metavar="N")] = 1000
    picture: Annotated[Path | None, Flag(metavar="FILE")] = None
    write: Annotated[Path | None, Flag(metavar="FILE")] = None
    reading: ReadingOptions = ReadingOptions()
    seal_for: Recipients = ()
    plaintext: Plaintext = False
    opener: OpenFunction = ""
    arguments: Annotated[tuple[str, ...], Flag("--arg", metavar="KEY=VALUE")] = ()

    def run(self) -> JsonObject:
        """Inspect the data in a child process and print the report. Needs no MPI launcher."""
        from mpidl.importers.planning.isolation import run_apart
        from mpidl.report.plot import check_plot

        if self.picture is not None:
            check_plot(self.picture)
        if self.write is not None and self.write.suffix != ".toml":
            raise ConfigError(
                f"must end in .toml, got {str(self.write)!r}", option="--write", remedy="rename it"
            )
        result = run_apart(lambda: _open_and_examine(self), name_files(self.data))
        if launcher.rank() == 0:
            for note in merge_notes(result["notes"]):
                logger.notice(printable(note, 1000))
            if not self.json:
                print_reports(result["parts"], shortens=bool(result["layout"]))
                print_layout(result)
                if result["picture"]:
                    print(f"picture of samples: {result['picture']}")
        return result


def _open_and_examine(args: LookCommand) -> dict[str, Any]:
    choice = choose_opener(args.opener, args.arguments)
    if not choice.applies(args.data, None, args.reading.format):
        if args.arguments and not args.opener:
            raise ConfigError("applies only to --open", option="--arg", remedy="omit it")
        return examine(args)
    from mpidl.importers.opener.calling import opening_files

    try:
        with opening_files(args.data, choice.load(None, None)) as paths:
            return examine(replace(args, data=tuple(paths)))
    finally:
        sys.stdout.flush()  # the function may print, and this child process exits without a flush


def examine(args: LookCommand) -> dict[str, Any]:
    """Scan the data, write the requested files, and return the report."""
    from mpidl.data.storage.hdf5 import is_hdf5
    from mpidl.importers.formats.sample_list import is_sample_list
    from mpidl.importers.planning.inspection import open_parts, scan
    from mpidl.importers.planning.outline import FileOutline, suggest_options

    notes: list[str] = []
    few = max(PLANNED, args.samples) if args.samples and args.write is None else 0
    first = min(args.data, key=is_sample_list)
    has_arrays = not find_results(first) and first.suffix != ".mat" and is_hdf5(first)
    outline = FileOutline.of(first) if has_arrays else FileOutline()
    with route_notes(notes.append):
        parts = open_parts(args.data, outline, few=few, **args.reading.for_source())
    grids = [array.path for array in outline.arrays if array.is_grid]
    if grids and not (args.reading.label or args.reading.features):
        notes.append(
            f"{grids[0]!r} counts as a label by its name, but looks like the coordinate of a grid; "
            "name the fields with --feature and --label"
        )
    if args.write is not None:
        _write_plan(parts, args.write)
    reports = []
    for part in parts:
        with route_notes(notes.append):
            fields, scanned = scan(part, args.samples)
        files = {"files": dict(part.files)} if part.files else {}
        report = {
            "samples": part.total or part.samples,
            "scanned": scanned,
            "fields": fields,
            **files,
        }
        plan = {} if part.plan is None else _describe_plan(part.plan)
        reports.append(report | plan)
    drawn = (
        args.picture is not None
        and parts
        and draw(parts, args.picture, name_files(args.data), notes)
    )
    picture = str(args.picture) if drawn else None
    options = suggest_options(args.data, outline, args.reading.for_source()) if has_arrays else None
    return {
        "data": [str(path) for path in args.data],
        "parts": reports,
        "picture": picture,
        "notes": notes,
        "layout": [array.describe() for array in outline.arrays if array.needs_name],
        "index": None if options is None else _write_command(args, options),
    }


def _write_command(args: LookCommand, options: list[str]) -> str:
    """Return the `mpidl index` command with the given and the suggested options."""
    reading = args.reading
    values = {
        "--feature": reading.features,
        "--label": reading.label,
        "--read": reading.words,
        "--axes": reading.axes,
        "--rename": reading.rename,
        "--missing-value": reading.missing_value,
        "--format": [reading.format] if reading.format else [],
        **{f"--{key.replace('_', '-')}": [str(value)] for key, value in reading.formats.items()},
    }
    words = [word for flag, given in values.items() for value in given for word in (flag, value)]
    flags = ("real_labels", "channels_first", "channels_last")
    words += [f"--{name.replace('_', '-')}" for name in flags if getattr(reading, name)]
    files = map(str, args.data)
    return shlex.join(["mpidl", "index", *files, *words, *options, "--out", "dataset"])


def _describe_plan(plan: ReadingPlan) -> dict[str, Any]:
    """Return the inferred column types and axes as JSON data (`plan`) and as text (`reading`)."""
    import msgspec

    from mpidl.data.schema.plan_options import describe_plan

    return {"plan": msgspec.to_builtins(plan), "reading": describe_plan(plan)}


def _write_plan(parts: list[FieldGroup], path: Path) -> None:
    """Write the inferred column types and axes to a TOML file, for use with --read.

    Raises:
        ConfigError: The data has no columns or axes to configure, or the file exists.
    """
    from mpidl.data.schema.plan import OPEN
    from mpidl.data.schema.plan_options import write_plan
    from mpidl.storage import write_output

    plan = OPEN
    for part in parts:
        plan = plan.with_words(part.plan or OPEN)
    if plan == OPEN:
        raise ConfigError(
            "there is no plan to write: this data has no column types or axes to configure",
            option="--write",
            remedy="omit --write",
        )
    if path.exists():
        raise ConfigError("exists already", file=path, remedy="choose another --write")
    write_output(path, write_plan(plan).encode())


def draw(parts: list[FieldGroup], path: Path, title: str, notes: list[str]) -> bool:
    """Plot a few samples, and return whether they could be read.

    If `parts` has several groups of fields, the group with the largest samples is plotted.
    """
    from mpidl.importers.planning.inspection import SCAN_BYTES
    from mpidl.report.samples import plot_samples

    part = max(parts, key=lambda part: part.sample_bytes)
    count = max(1, min(COLUMNS, part.samples, SCAN_BYTES // part.sample_bytes))
    starts = [index * part.samples // count for index in range(count)]
    try:
        arrays = part.read([(start, start + 1) for start in starts])
    except MpidlError as error:
        notes.append(f"no picture: {error}")
        return False
    shown = ", ".join(f"{start:,}" for start in starts)
    arrays |= {n: arrays[n].padded(0, f.shape) for n, f in part.fields.items() if f.ragged}
    plot_samples(part.fields, arrays, path, f"{title}: samples {shown}")
    return True


def print_layout(result: dict[str, Any]) -> None:
    """Print the repeated and compound arrays of an HDF5 file, and the command that indexes it."""
    if result["layout"]:
        print("arrays that --feature and --label select by these paths:")
    for line in result["layout"][:SHOWN]:
        print(f"  {printable(line, 1000)}")
    if command := result["index"]:
        print("to read it in place, adapt the fields of this command to your task:")
        print(f"  {printable(command, len(command))}")


def print_reports(reports: list[dict[str, Any]], *, shortens: bool) -> None:
    """Print all reports. If `shortens`, print only the first fields and those with bad values."""
    count = hidden = 0
    for report in reports:
        fields = {}
        for name, field in report["fields"].items():
            count += 1
            if not shortens or count <= SHOWN or field["nan"] or field["infinite"]:
                fields[name] = field
        hidden += len(report["fields"]) - len(fields)
        if len(fields) == len(report["fields"]):
            print_report(report)
        elif fields:
            print_report(report | {"fields": fields, "reading": []})
    if hidden:
        print(f"{hidden:,} more arrays have no NaN or infinities (see --json)")


def print_report(report: dict[str, Any]) -> None:
    """Print the report on one group of fields."""
    print(f"{report['samples']:,} samples{describe_files(report.get('files', {}))}")
    if report["scanned"] < report["samples"]:
        print(f"values of {report['scanned']:,} evenly spaced samples (--samples 0 looks at all):")
    for name, field in report["fields"].items():
        shape = str(field["shape"]) if field["shape"] else ""
        kind = field["type"] or field["dtype"] + shape
        print(f"  {printable(name, 1000)}: {kind}, {field['role']}")
        for line in describe_columns(field["columns"]) or [describe_values(field)]:
            print(f"    {line}")
        if field["layout"]:
            print(f"    in the file: {field['layout']}")
        if field["slow"]:
            print(f"    slow to read: {field['slow']}")
        for line in bars(field.get("classes", {})):
            print(f"    {line}")
    if report.get("reading"):
        print("how it is read (--read, --axes and --missing-value change it):")
        for line in report["reading"]:
            print(f"  {printable(line, 300)}")


def describe_files(files: dict[str, int]) -> str:
    """Describe the samples per file, as in " in 4 file(s), 250 to 251 in each"."""
    if not files:
        return ""
    low, high = min(files.values()), max(files.values())
    each = f"{low:,}" if low == high else f"{low:,} to {high:,}"
    return f" in {len(files):,} file(s), {each} in each"


def describe_values(field: dict[str, Any]) -> str:
    """Describe a field's value range and its NaN and infinity counts."""
    if field["min"] is None:
        text = "no finite values"
    else:
        numbers = ((key, field[key]) for key in ("min", "mean", "std", "max"))
        text = ", ".join(
            f"{key} {'beyond float64' if value is None else format(value, '.6g')}"
            for key, value in numbers
        )
    counts = {"NaN": field["nan"], "infinities": field["infinite"]}
    bad = [f"{count:,} {kind}" for kind, count in counts.items() if count]
    return f"{text}; {' and '.join(bad) or 'no NaN'}"


def describe_columns(columns: dict[str, dict[str, Any]]) -> list[str]:
    """Return one summary line for each of the first columns of a table."""
    names = [printable(name, TEXT) for name in columns]
    width = max(map(len, names[:SHOWN]), default=0)
    lines = [
        f"{name:<{width}}  {describe_values(column)}"
        for name, column in zip(names[:SHOWN], columns.values(), strict=False)
    ]
    more = len(names) - SHOWN
    return lines + ([f"{more:,} more columns (see --json)"] if more > 0 else [])


def bars(classes: dict[str, dict[str, Any]]) -> list[str]:
    """Return a text bar chart of the largest classes, ordered by class index."""
    if not classes:
        return []
    total = sum(entry["count"] for entry in classes.values())
    largest = sorted(classes, key=lambda key: -classes[key]["count"])[:BARS]
    labels = {
        key: printable(f"{key} {classes[key]['name'] or ''}".strip(), TEXT)
        for key in classes
        if key in set(largest)
    }
    width = max(map(len, labels.values()))
    most = classes[largest[0]]["count"]
    lines = [
        f"{label:<{width}} {'#' * round(WIDTH * classes[key]['count'] / most):<{WIDTH}} "
        f"{classes[key]['count']:,} ({100 * classes[key]['count'] / total:.1f} %)"
        for key, label in labels.items()
    ]
    rest = len(classes) - len(labels)
    if rest:
        count = total - sum(classes[key]["count"] for key in labels)
        lines.append(f"{rest:,} other classes: {count:,} ({100 * count / total:.1f} %)")
    return lines


def printable(text: str, most: int = TEXT) -> str:
    """Replace control characters in untrusted text and truncate it to `most` characters."""
    shown = to_printable(text)
    return shown if len(shown) <= most else shown[: most - 3] + "..."
