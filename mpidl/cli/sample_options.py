"""The options with which `mpidl shard` and `mpidl index` select, cut and split samples."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from mpidl.cli.arguments import JoinKey, Missing, ReadingOptions, choose_join
from mpidl.cli.command import Flag, OptionGroup
from mpidl.options import NotNegative

if TYPE_CHECKING:
    from mpidl.importers.planning.planner import SampleChoice


def row_range(text: str) -> tuple[int, int | None]:
    """Parse START:STOP, where either bound may be omitted."""
    start, colon, stop = text.partition(":")
    try:
        if not colon:
            raise ValueError
        return int(start or 0), int(stop) if stop else None
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not START:STOP") from error


class SampleFlags(OptionGroup, frozen=True):
    """Which samples a dataset has.

    Attributes:
        split: Split the samples into separate datasets with these fractions, as in 0.9,0.1; at
            these dates, as in 2018,2019-07; or by the column of this name.
        split_names: Folder names of the splits under --out (default: train,test; for three
            fractions train,validation,test).
        stratify: With --split: preserve the class proportions in each split.
        group: With --split: keep samples with the same value in this column (patient, site) in one
            split. Also takes file (or a dataset's folder), group (of HDF5), row and trajectory.
        seed: Seed of the random split and order.
        frames: Treat the data as time series, and make each sample a window of N steps.
        ahead: With --frames: forecast horizon; the label is taken N steps after the end of the
            window.
        stride: With --frames: steps between windows (default: 1, or the window length if there are
            no labels).
        rows: Use only this range of samples, counted over all files, as in 0:9000 or 9000:. With
            --frames, it counts time steps.
        skip_unlabeled: Skip the samples that have no label, instead of rejecting them.
        like: Read the files like this existing dataset, so that both can be trained on together:
            same columns and column order, categories, classes, windows and --missing mean.
        pad: Pad ragged fields with this value to their longest sample, for built-in tasks.
        sel: Select by coordinate, as xarray's sel does: level=500,850, lat=60:30,
            time=1990:2015-06, or z:level=500 for one field. May be repeated.
        isel: Select by position, as xarray's isel does: channel=0,3 or y=0:720. Time steps
            count within each run. May be repeated.
        skip_gaps: With --frames: skip the windows that span missing steps, even if these are over
            four fifths of all windows, or if --missing mean would insert the steps.
        rows_as_steps: With --frames: count each row as one step, whatever its time, as for trading
            days. Files without times then continue each other.
        skip_empty: Skip the samples, or the time steps and their windows, in which a feature or a
            label has no value at all.
        label_files: Take the labels from these files. They are joined to the inputs by an id, a
            time or the names of the files, or else by position. A label with the name of a feature
            becomes NAME_label.
        skip_unmatched: With --label-files: skip the inputs and the labels that have no partner,
            instead of rejecting them.
    """

    split: Annotated[str | None, Flag(metavar="F,F")] = None
    split_names: str = "train,test"
    stratify: bool = False
    group: Annotated[str | None, Flag(metavar="NAME")] = None
    seed: NotNegative = 0
    frames: Annotated[int | None, Flag(metavar="N")] = None
    ahead: Annotated[int, Flag(metavar="N")] = 0
    stride: Annotated[int, Flag(metavar="N")] = 0
    rows: Annotated[tuple[int, int | None], Flag(read=row_range, metavar="START:STOP")] = (0, None)
    missing: Missing = "refuse"
    skip_unlabeled: bool = False
    like: Annotated[Path | None, Flag(metavar="DATA")] = None
    pad: Annotated[float | None, Flag(metavar="VALUE")] = None
    sel: Annotated[tuple[str, ...], Flag(metavar="AXIS=VALUES")] = ()
    isel: Annotated[tuple[str, ...], Flag(metavar="AXIS=POSITIONS")] = ()
    skip_gaps: bool = False
    rows_as_steps: bool = False
    skip_empty: bool = False
    label_files: Annotated[tuple[Path, ...], Flag(metavar="PATTERN")] = ()
    skip_unmatched: bool = False
    key: JoinKey = ()

    def choose(self, reading: ReadingOptions, *, shuffle: bool = False) -> SampleChoice:
        """Return the options of the planner."""
        from mpidl.data.schema.plan import OPEN, ReadingPlan
        from mpidl.data.schema.plan_options import read_picks
        from mpidl.importers.common.file_order import expand_patterns
        from mpidl.importers.planning.planner import SampleChoice
        from mpidl.importers.planning.split_choice import SplitChoice

        given = reading.for_source()
        given |= choose_join(self.label_files, self.key, skips_unmatched=self.skip_unmatched)
        selection = ReadingPlan(picks=read_picks(self.sel, self.isel), skips_gaps=self.skip_gaps)
        return SampleChoice(
            features=given.pop("features", ()),
            labels=given.pop("label", ()),
            plan=given.pop("plan", OPEN).with_words(selection),
            reading=given,
            rows=self.rows,
            missing=self.missing == "mean",
            frames=self.frames,
            ahead=self.ahead,
            stride=self.stride,
            pad=self.pad,
            skip_unlabeled=self.skip_unlabeled,
            like=self.like,
            rows_as_steps=self.rows_as_steps,
            skip_empty=self.skip_empty,
            label_files=expand_patterns(self.label_files),
            split=SplitChoice(
                self.split, self.split_names, self.stratify, self.group, self.seed, shuffle
            ),
        )


def print_fields(title: str, fields: dict[str, str], printed: dict[str, str]) -> None:
    """Print the fields of a split, unless they equal the `printed` fields, which are updated."""
    if fields == printed:
        print(f"{title}: the same fields")
        return
    print(f"{title}:")
    for name, text in fields.items():
        print(f"  {name}: {text}")
    printed.clear()
    printed.update(fields)
