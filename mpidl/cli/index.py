"""Create a dataset from HDF5 or NetCDF-4 files in place, by writing a manifest instead of a copy.

It selects, cuts and splits samples as 'mpidl shard' does (docs/reference/hdf5.md). Under
mpirun, the ranks compute the classes, means and standard deviations in parallel.
"""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.base.log import WarningText, logger, merge_notes
from mpidl.cli.arguments import InPlaceOptions, Plaintext, Recipients
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.cli.sample_options import SampleFlags, print_fields
from mpidl.comm.context import init
from mpidl.comm.nodes.handshake import confirm_inputs
from mpidl.errors import MpidlError

if TYPE_CHECKING:
    from mpidl.importers.planning.index import IndexOptions, IndexResult

SHOWN = 3  # maximum number of badly chunked files to list


class IndexCommand(Command, frozen=True):
    """Options of `mpidl index`.

    Attributes:
        files: HDF5 or NetCDF-4 files in the order of their samples, and optionally a table with a
            row for each sample; or the folders of datasets to join.
        out: Output folder of the dataset.
        checksum: Store the SHA-256 of each file, which data.verify then checks.
        statistics: Store the mean and standard deviation of the features (if omitted, set data.mean
            and data.std).
        sample: Estimate the statistics from this fraction of the samples, evenly spaced, as in 0.01
            (default: all).
        overwrite: Replace an existing dataset.
        unpack: Apply scale_factor and add_offset while reading.
        accept_changes: Take shards that you have edited, which differ from their checksums.
    """

    ACCESS = Duty(("out",), data=("files",), writes="out", ranks=True)

    files: Annotated[tuple[Path, ...], Positional(metavar="FILE")]
    out: Path
    reading: InPlaceOptions = InPlaceOptions()
    samples: SampleFlags = SampleFlags()
    checksum: bool = False
    statistics: bool = True
    sample: Annotated[float, Flag(metavar="FRACTION")] = 1.0
    overwrite: bool = False
    seal_for: Recipients = ()
    plaintext: Plaintext = False
    unpack: bool = True
    accept_changes: bool = False

    def run(self) -> JsonObject:
        """Index the files. Collective."""
        from mpidl.data.schema.manifest import describe
        from mpidl.importers.planning.index import index_files
        from mpidl.report.progress import Progress

        context = init()
        confirm_inputs(context, self.files)
        notes: list[str] = []
        progress = Progress(0, "samples", label="reading", quiet=not context.is_root)

        def advance(count: int, total: int) -> None:
            progress.total = total
            progress.advance(count)

        with context.fail_together("reading the options"):
            options = _options(self)
        try:
            indexed = index_files(
                self.files, self.out, options, context, note=notes.append, progress=advance
            )
        except MpidlError:
            for note in notes:
                if context.is_root and isinstance(note, WarningText):  # it may name the cause
                    logger.warning(note)
            raise
        progress.close()
        notes = list(dict.fromkeys(notes))  # several splits may have the same
        summaries = {name: describe(manifest) for name, manifest in indexed.parts.items()}
        summary = summaries.get("", {"parts": summaries}) | {
            "out": str(self.out),
            "notes": notes,
            "missing": {name: asdict(counts) for name, counts in indexed.missing.items()},
            "sampled": indexed.manifest.sampled,
            "slow": indexed.slow,
        }
        if context.is_root:
            for note in merge_notes(notes) + describe_slow(indexed):
                logger.notice(note)
        if context.is_root and not self.json:
            printed: dict[str, str] = {}
            for name, manifest in indexed.parts.items():
                shown = summaries[name] | {"sampled": manifest.sampled}
                print_index(
                    self.out / name, shown, printed, manifest.rows if manifest.windows else 0
                )
        return summary


def _options(args: IndexCommand) -> IndexOptions:
    from mpidl.importers.planning.index import IndexOptions

    return IndexOptions(
        **vars(args.samples.choose(args.reading)),
        checksum=args.checksum,
        statistics=args.statistics,
        sample=args.sample,
        overwrite=args.overwrite,
        unpack=args.unpack,
        accept_changes=args.accept_changes,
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


def print_index(
    folder: Path, summary: dict[str, Any], printed: dict[str, str], steps: int = 0
) -> None:
    """Print what was indexed; `steps` counts the time steps of sliding windows."""
    title = f"{summary['samples']:,} samples in {summary['shards']} file(s) in place; {folder}"
    print_fields(title, summary["fields"], printed)
    if summary["sampled"]:
        print(
            f"mean and standard deviation are estimates from {summary['sampled']:,} evenly spaced "
            + (f"time steps of {steps:,}" if steps else f"samples of {summary['samples']:,}")
        )
