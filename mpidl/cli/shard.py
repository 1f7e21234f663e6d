"""Convert raw data into a sharded dataset: HDF5 shard files and manifest.json.

Under mpirun the ranks write their shards in parallel.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from msgspec.structs import replace

from mpidl.cli.arguments import (
    Missing,
    Plaintext,
    ReadingOptions,
    Recipients,
    read_dataset_arguments,
    whole,
)
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm.context import Context, init
from mpidl.comm.nodes.handshake import confirm_inputs, confirm_shared
from mpidl.data.formats import describe_formats, open_source
from mpidl.data.sources.questions import combine_errors, suggested_options
from mpidl.data.sources.source import name_files, rank_range
from mpidl.errors import ConfigError, DataError, MpidlError
from mpidl.log import logger, route_messages
from mpidl.messages import SAME_COMMAND, MessageText
from mpidl.options import NotNegative

if TYPE_CHECKING:
    from mpidl.data.schema.manifest import Manifest
    from mpidl.data.sources.series_windows import Windows
    from mpidl.data.sources.source import Source

SHARD_BYTES, SHARD_SAMPLES, MOST_SHARDS = 256 << 20, 4096, 1024


class ShardCommand(Command, frozen=True):
    """Options of `mpidl shard`.

    Attributes:
        source: Raw files, a folder, or a map-style Python dataset as in data.py:Molecules.
        out: Output folder of the dataset.
        shards: Number of shard files (default: one per 256 MiB, from 4 to 1,024; at least one per
            rank, except for a Python dataset or --sample-per).
        shared: Write a single file that all ranks share.
        compress: Compress the shards.
        split: Split the samples into separate datasets with these fractions, as in 0.9,0.1.
        split_names: Folder names of the splits under --out (default: train,test; for three
            fractions train,validation,test).
        stratify: With --split: preserve the class proportions in each split.
        group: With --split: keep samples with the same value in this column (patient, site) in one
            split.
        shuffle: Store the samples in a random order; with --split, only the training samples.
            Use it for a large dataset that is sorted by its label.
        seed: Seed of --split and --shuffle.
        frames: Treat the data as a time series, and make each sample a window of N steps.
        ahead: With --frames: forecast horizon; the label is taken N steps after the end of the
            window.
        stride: With --frames: steps between windows (default: 1, or the window length if there are
            no labels).
        skip_unlabeled: Skip the samples that have no label, instead of rejecting them.
        like: Read the files like this existing dataset, so that both can be trained on together:
            same columns and column order, categories, classes, windows and --missing mean.
        arguments: A keyword argument of the Python dataset, as in split=train; may be repeated.
        pad: Pad ragged fields with this value to their longest sample, for built-in tasks.
        overwrite: Replace an existing dataset.
    """

    ACCESS = Duty(("out",), data=("source",), writes="out", ranks=True)

    source: Annotated[tuple[Path, ...], Positional(known=[describe_formats()])]
    out: Path
    shards: Annotated[int, Flag(read=whole(1))] = 0
    shared: bool = False
    compress: Literal["gzip", "lzf"] | None = None
    split: Annotated[str | None, Flag(metavar="F,F")] = None
    split_names: str = "train,test"
    stratify: bool = False
    group: Annotated[str | None, Flag(metavar="NAME")] = None
    seed: NotNegative = 0
    frames: Annotated[int | None, Flag(metavar="N")] = None
    ahead: Annotated[int, Flag(metavar="N")] = 0
    stride: Annotated[int, Flag(metavar="N")] = 0
    seal_for: Recipients = ()
    reading: ReadingOptions = ReadingOptions()
    missing: Missing = "refuse"
    like: Annotated[Path | None, Flag(metavar="DATA")] = None
    overwrite: bool = False
    arguments: Annotated[tuple[str, ...], Flag("--arg", metavar="KEY=VALUE")] = ()
    pad: Annotated[float | None, Flag(metavar="VALUE")] = None
    plaintext: Plaintext = False
    skip_unlabeled: bool = False
    shuffle: bool = False

    def run(self) -> JsonObject:
        """Write the shards. Collective."""
        from mpidl.data.formats.chunk_cache import caching_chunks
        from mpidl.data.loading.training import read_memory_limit
        from mpidl.data.prepare.split import shuffle_source
        from mpidl.data.prepare.writer import WriteOptions, write_parts
        from mpidl.observe.progress import Progress

        context = init()
        confirm_shared(context, self.out.resolve().parent, option="--out")
        confirm_inputs(context, self.source)
        try:
            with caching_chunks(read_memory_limit() // (4 * context.local_size)):
                source, parts = _read(self, context)
        except DataError as error:
            if context.size > 1 and not error.agreed:
                raise
            raise _all_questions(self, error, context) from None
        if self.shuffle:
            with context.fail_together("shuffling the samples"):
                name = "train" if "train" in parts else next(iter(parts))
                parts[name] = shuffle_source(parts[name], self.seed)
        shards = self.shards or context.on_root(
            lambda: _default_shards(parts, context.size), "reading the first sample", int
        )
        replaced = self.overwrite, tuple(self.seal_for), tuple(self.source)
        options = WriteOptions(shards, self.shared, self.compress, *replaced)
        progress = Progress(
            source.samples // context.size, "samples", label="sharding", quiet=not context.is_root
        )
        notes = [note for part in parts.values() for note in part.notes]
        manifests = write_parts(
            parts, self.out, options, context, progress.advance, note=notes.append
        )
        progress.close()
        notes = list(dict.fromkeys(notes))  # several parts may have the same
        for note in notes if context.is_root else ():
            logger.notice(note)
        return _summary(self, manifests, notes, show=context.is_root and not self.json)


def _read(args: ShardCommand, context: Context) -> tuple[Source, dict[str, Source]]:
    """Return all samples, and the samples of each split by its folder name. Collective."""
    from mpidl.data.prepare.matching import fit_to, load_earlier
    from mpidl.data.sources.selection import labeled_only

    where = name_files(args.source)
    with context.fail_together("reading the options"):
        earlier = load_earlier(args.like) if args.like else None
        given = _source_options(args, earlier) | {"context": context}
    source = _open(args, given, earlier)
    with context.fail_together("cutting the series"):
        if earlier is not None:
            source = fit_to(source, earlier, where)
        fractions = _fractions(args)
        parts = _given_parts(args, source, fractions, given)
        source = _cut(args, source, given)
    if args.skip_unlabeled:
        source = labeled_only(source, where, context)
        parts = {name: labeled_only(part, where, context) for name, part in parts.items()}
    if not parts:
        parts = {"": source} if fractions is None else _parts(args, source, fractions, context)
    return source, parts


def _all_questions(args: ShardCommand, error: DataError, context: Context) -> DataError:
    """Return one error with `error` and the errors that would follow it. Collective.

    An option can reveal a further problem: a sentinel becomes a missing value, which must then be
    allowed. The files are therefore read again with the suggested options until none is left.
    """
    errors, options = [error], list[str]()
    while new := [option for option in suggested_options(errors[-1]) if option not in options]:
        options += new
        args = _with_options(args, new)
        try:
            with route_messages(None):
                _read(args, context)
        except MpidlError as later:
            if context.size > 1 and not later.agreed:
                raise
            if isinstance(later, DataError):  # other errors are not about the files
                errors.append(later)
                continue
        break
    combined = combine_errors(errors)
    if not new:
        return combined
    accept = "\n  to accept these suggestions, run: "
    return combined.replace(
        remedy=MessageText(combined.remedy, accept, SAME_COMMAND, " ", " ".join(options))
    )


def _with_options(args: ShardCommand, options: Sequence[str]) -> ShardCommand:
    """Return the command with further shell-quoted options, as errors suggest them."""
    lists = {"--read": "words", "--missing-value": "missing_value", "--time-format": "time_format"}
    reading, words = args.reading, iter(shlex.split(" ".join(options)))
    for option in words:
        if option == "--skip-unlabeled":
            args = replace(args, skip_unlabeled=True)
        elif option == "--missing":
            args = replace(args, missing=next(words))
        elif key := lists.get(option):
            reading = replace(reading, **{key: (*getattr(reading, key), next(words))})
        else:
            key, value = option[2:].replace("-", "_"), next(words)
            typed = int(value) if key == "skip_footer" else value
            reading = replace(reading, formats=reading.formats | {key: typed})
    return replace(args, reading=reading)


def _open(args: ShardCommand, given: dict[str, Any], earlier: Manifest | None) -> Source:
    """Open the raw files or the Python dataset, and pad it if requested. Collective."""
    from mpidl.data.custom.names import names_dataset
    from mpidl.data.sources.samples import pad_ragged

    context = given["context"]
    if names_dataset(str(args.source[0])) and not args.reading.format:  # .py files may be a corpus
        source = _open_code(args, given)
    else:
        with context.fail_together("reading the options"):
            if args.arguments:
                what = "--arg applies only to a Python dataset, as in data.py:Molecules"
                raise ConfigError(what, option="--arg", remedy="omit it")
        source = _open_files(args, given)
    if args.pad is None:
        return source
    with context.fail_together("padding the samples"):
        shapes = {name: field.shape for name, field in earlier.fields.items()} if earlier else {}
        return pad_ragged(source, args.pad, shapes)


def _open_files(args: ShardCommand, given: dict[str, Any]) -> Source:
    from mpidl.data.sources.selection import narrowed

    source = open_source(args.source, **given)
    return source if args.like else narrowed(source)


def _open_code(args: ShardCommand, given: dict[str, Any]) -> Source:
    from mpidl.data.formats.python_dataset import open_python_dataset
    from mpidl.data.schema.plan import OPEN, ReadingPlan

    with given["context"].fail_together("reading the options"):
        arguments = read_dataset_arguments(args.arguments)
        if len(args.source) > 1 or args.reading.formats:
            what = "a Python dataset takes no further files and no options of file formats"
            raise ConfigError(what, remedy="pass paths to its constructor with --arg KEY=VALUE")
    keys = ("context", "label", "features", "channels", "plan", "missing")
    options = {key: given[key] for key in keys if key in given}
    if args.reading.real_labels:
        options["plan"] = given.get("plan", OPEN).with_words(ReadingPlan(labels="number"))
    return open_python_dataset(str(args.source[0]), arguments, **options)


def _default_shards(parts: dict[str, Source], ranks: int) -> int:
    from mpidl.data.prepare.writer import stored_bytes

    largest = max(parts.values(), key=lambda part: part.samples)
    count = min(stored_bytes(largest, largest.fields) // SHARD_BYTES, MOST_SHARDS)
    if largest.separate:  # the same files on any number of ranks
        count = max(count, min(largest.samples // SHARD_SAMPLES, MOST_SHARDS))
    else:
        count = -(-max(count, 1) // ranks) * ranks  # so that all ranks write equally many
    return min(max(4, count), *(part.samples for part in parts.values()))


def _source_options(args: ShardCommand, earlier: Manifest | None) -> dict[str, Any]:
    """Return the arguments of `open_source` from the command line and the --like dataset."""
    from mpidl.data.prepare.matching import options_like
    from mpidl.data.schema.plan import OPEN, ReadingPlan, SeriesPlan
    from mpidl.data.sources.series_windows import require_forecast

    given = args.reading.for_source()
    if args.missing == "mean":
        given["missing"] = True
    if args.skip_unlabeled:
        given["unlabeled"] = True
    if earlier is not None:
        given = options_like(earlier, given)
    windows = _windows(args, given)
    both = set(args.reading.label) & set(args.reading.features)
    require_forecast(both, windows, name_files(args.source))
    if windows is not None:
        given["plan"] = ReadingPlan(series=SeriesPlan()).with_words(given.get("plan", OPEN))
    return given


def _given_parts(
    args: ShardCommand,
    source: Source,
    fractions: dict[str, float] | None,
    given: dict[str, Any],
) -> dict[str, Source]:
    """Return the splits that the file itself defines, such as train and test, if any.

    Args:
        given: Keyword arguments for `open_source`.
    """
    if "part" in args.reading.formats or not source.parts:
        return {}
    if fractions is not None:
        raise ConfigError(
            f"the file is already split into {', '.join(source.parts)}",
            option="--split",
            remedy="omit --split, or select one part to split: --part train",
        )
    options = {name: value for name, value in given.items() if name != "context"}
    return {
        name: _cut(args, _open_files(args, options | {"part": name}), given)
        for name in source.parts
    }


def _windows(args: ShardCommand, given: dict[str, Any]) -> Windows | None:
    """Return the sliding-window settings from --frames or from the --like dataset, or None."""
    from mpidl.data.sources.series_windows import Windows

    if args.frames is None and (earlier := Windows.known(given.get("known", {}).values())):
        return Windows(earlier.frames, args.ahead or earlier.ahead, args.stride)
    return Windows.from_options(args.frames, args.ahead, args.stride)


def _cut(args: ShardCommand, source: Source, given: dict[str, Any]) -> Source:
    """Cut the source into windows if it is a time series."""
    from mpidl.data.sources.series_windows import Windows, cut_series

    windows = _windows(args, given)
    if windows is None:
        return source
    where = name_files(args.source)
    if source.sizes:
        what = f"--frames cannot cut the ragged field {next(iter(source.sizes))!r} into windows"
        raise ConfigError(what, option="--frames", remedy="add --pad, or drop the field")
    if Windows.known(given.get("known", {}).values()):
        # The columns of the --like dataset already include the label's past.
        return cut_series(source, windows, where)
    labels = args.reading.label
    if source.plan is not None and len(labels) == 1:  # as the file has its name
        labels = tuple(n for n, column in source.plan.columns.items() if column.role == "label")
    return cut_series(source, windows, where, labels=labels or args.reading.label)


def _fractions(args: ShardCommand) -> dict[str, float] | None:
    """Return the fraction of each split by folder name, or None without --split."""
    from mpidl.data.prepare.split import parse_split

    if args.split is None:
        for option in ("stratify", "group"):
            if getattr(args, option):
                raise ConfigError(
                    f"--{option} works with --split only",
                    where="",
                    option=f"--{option}",
                    remedy="add --split 0.9,0.1, or omit the option",
                )
        return None
    return parse_split(args.split, args.split_names)


def _parts(
    args: ShardCommand, source: Source, fractions: dict[str, float], context: Context
) -> dict[str, Source]:
    """Split the source as requested. Collective: the ranks read the classes in parallel."""
    from mpidl.data.prepare import split
    from mpidl.data.sources.selection import subset

    groups = [np.arange(source.samples)]
    if args.stratify:
        with context.fail_together("reading the classes"):
            if args.group is not None:
                what, remedy = "cannot be combined with --group", "omit --stratify or --group"
                raise ConfigError(what, option="--stratify", remedy=remedy)
            if source.spans is not None:
                what = "a time series is split chronologically and cannot be stratified"
                raise ConfigError(what, option="--stratify", remedy="omit --stratify")
            local = rank_range(source.samples, context)
            classes = split.read_classes(source, local.start, local.stop)
        groups = split.by_class(np.concatenate(context.allgather_object(classes, np.ndarray)))
    with context.fail_together("splitting the samples"):
        if args.group is not None:
            numbers = split.read_groups(source, args.group)
            indices = split.divide_groups(numbers, fractions, args.seed)
        elif source.spans is not None:
            indices = split.divide_series(source.spans, fractions)
        else:
            indices = split.divide(groups, fractions, args.seed)
        return {name: subset(source, numbers) for name, numbers in indices.items()}


def _summary(
    args: ShardCommand, manifests: dict[str, Manifest], notes: list[str], *, show: bool
) -> dict[str, Any]:
    """Return the result for --json, and print a summary if `show` is true."""
    from mpidl.data.schema.manifest import describe

    summaries = {name: describe(manifest) for name, manifest in manifests.items()}
    for name, summary in summaries.items() if show else ():
        where = args.out / name
        print(f"{summary['samples']:,} samples in {summary['shards']} file(s) in {where}:")
        for field, text in summary["fields"].items():
            print(f"  {field}: {text}")
    summary = summaries.get("", {"parts": summaries})
    return summary | {"out": str(args.out), "notes": notes}
