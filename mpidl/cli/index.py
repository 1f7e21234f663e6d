"""Create a dataset from HDF5 or NetCDF-4 files in place, by writing a manifest instead of a copy.

A sample is one row of the HDF5 datasets, or a whole file or group with --sample-per. Under mpirun,
the ranks compute the classes, means and standard deviations in parallel.
"""

from __future__ import annotations

import argparse
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from mpidl.cli.arguments import Missing, MissingValues, Plaintext, Recipients
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm.context import init
from mpidl.comm.nodes.handshake import confirm_inputs
from mpidl.compat import differences
from mpidl.log import logger

if TYPE_CHECKING:
    from mpidl.data.prepare.index import IndexOptions, IndexResult

SHOWN = 3  # maximum number of badly chunked files to list


class IndexCommand(Command, frozen=True):
    """Options of `mpidl index`.

    Attributes:
        files: HDF5 or NetCDF-4 files with the same datasets, in the order of their samples.
        out: Output folder of the dataset.
        features: A dataset that is a feature, by name or path (group/name); may be repeated.
        labels: A dataset that is a label, by name or path (group/name); may be repeated.
        rows: Use only this range of samples, counted over all files, as in 0:9000 or 9000:.
        checksum: Store the SHA-256 of each file, which data.verify then checks.
        statistics: Store the mean and standard deviation of the features (if omitted, set data.mean
            and data.std).
        sample: Estimate the statistics from this fraction of the samples, evenly spaced, as in 0.01
            (default: all).
        overwrite: Replace an existing dataset.
        sample_per: What one sample is: a row along the first axis of the datasets (default), a
            whole file, or a group. With file or group, a folder stands for its HDF5 files.
        frames: Treat the rows as time steps, and make each sample a window of N steps. --rows then
            selects steps.
        ahead: With --frames: forecast horizon in steps after the end of the window.
        stride: With --frames: steps between windows (default: 1, or --frames without labels).
        unpack: Apply scale_factor and add_offset while reading.
    """

    ACCESS = Duty(("out",), data=("files",), writes="out", ranks=True)

    files: Annotated[tuple[Path, ...], Positional(metavar="FILE")]
    out: Path
    features: Annotated[tuple[str, ...], Flag("--feature", metavar="NAME")] = ()
    labels: Annotated[tuple[str, ...], Flag("--label", metavar="NAME")] = ()
    rows: Annotated[tuple[int, int | None], Flag(read=row_range, metavar="START:STOP")] = (0, None)
    checksum: bool = False
    statistics: bool = True
    sample: Annotated[float, Flag(metavar="FRACTION")] = 1.0
    missing: Missing = "refuse"
    missing_value: MissingValues = ()
    overwrite: bool = False
    sample_per: Literal["row", "file", "group"] | None = None
    seal_for: Recipients = ()
    plaintext: Plaintext = False
    frames: Annotated[int | None, Flag(metavar="N")] = None
    ahead: Annotated[int, Flag(metavar="N")] = 0
    stride: Annotated[int, Flag(metavar="N")] = 0
    unpack: bool = True

    def run(self) -> JsonObject:
        """Index the files. Collective."""
        from mpidl.data.prepare.index import index_files
        from mpidl.data.schema.manifest import describe
        from mpidl.observe.progress import Progress

        context = init()
        confirm_inputs(context, self.files)
        notes: list[str] = []
        progress = Progress(0, "samples", label="reading", quiet=not context.is_root)

        def advance(count: int, total: int) -> None:
            progress.total = total
            progress.advance(count)

        with context.fail_together("reading the options"):
            options = _options(self)
        indexed = index_files(
            self.files, self.out, options, context, note=notes.append, progress=advance
        )
        progress.close()
        summary = describe(indexed.manifest) | {
            "out": str(self.out),
            "notes": notes,
            "missing": {name: asdict(counts) for name, counts in indexed.missing.items()},
            "sampled": indexed.manifest.sampled,
            "slow": indexed.slow,
        }
        if context.is_root:
            for note in notes + describe_slow(indexed):
                logger.notice(note)
            if (packed := indexed.manifest.shards[0].packing) and not self.frames:
                differences.PACKED_INDEX.warn(", ".join(packed))
        if context.is_root and not self.json:
            print_index(self.out, summary, indexed.manifest.rows if self.frames else 0)
        return summary


def row_range(text: str) -> tuple[int, int | None]:
    """Parse START:STOP, where either bound may be omitted."""
    start, colon, stop = text.partition(":")
    try:
        if not colon:
            raise ValueError
        return int(start or 0), int(stop) if stop else None
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not START:STOP") from error


def _options(args: IndexCommand) -> IndexOptions:
    from mpidl.data.prepare.index import IndexOptions
    from mpidl.data.schema.plan_options import read_words
    from mpidl.data.sources.series_windows import Windows

    return IndexOptions(
        plan=read_words(missing=args.missing_value or ()),
        features=args.features,
        labels=args.labels,
        rows=args.rows,
        checksum=args.checksum,
        statistics=args.statistics,
        sample=args.sample,
        missing=args.missing == "mean",
        overwrite=args.overwrite,
        sample_per=args.sample_per,
        windows=Windows.from_options(args.frames, args.ahead, args.stride),
        unpack=args.unpack and not differences.PACKED_INDEX.is_restored,
    )


def describe_slow(indexed: IndexResult) -> list[str]:
    """Return notes on files with slow chunk layouts, with the commands that rechunk them."""
    notes = [
        f"{path}: slow to read samples from: "
        + "; ".join(f"{name}: {cost}" for name, cost in entry["fields"].items())
        + f"\n  what to do: {entry['command']}"
        for path, entry in indexed.slow.items()
    ]
    more = len(notes) - SHOWN
    return notes[:SHOWN] + ([f"{more} more files have such chunks (see --json)"] * (more > 0))


def print_index(folder: Path, summary: dict[str, Any], steps: int = 0) -> None:
    """Print what was indexed; `steps` counts the time steps of sliding windows."""
    print(f"{summary['samples']:,} samples in {summary['shards']} file(s) in place; {folder}:")
    for name, text in summary["fields"].items():
        print(f"  {name}: {text}")
    if summary["sampled"]:
        print(
            f"mean and standard deviation are estimates from {summary['sampled']:,} evenly spaced "
            + (f"time steps of {steps:,}" if steps else f"samples of {summary['samples']:,}")
        )
