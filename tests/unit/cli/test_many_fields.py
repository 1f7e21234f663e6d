"""A note that applies to many fields or columns appears once."""

import h5py
import numpy as np
import pytest

from mpidl.base.log import WarningText, merge_notes
from mpidl.base.messages import MessageText, Option, parts_of
from mpidl.importers.tables.columns.notes import note_column
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
)


@pytest.mark.ci
@pytest.mark.parametrize("action", ["shard", "index"])
def test_each_kind_of_note_appears_once(action, capsys):
    rng = np.random.default_rng(0)
    with h5py.File("raw.h5", "w") as file:
        for number in range(8):
            file[f"constant{number}"] = np.full(60, number + 0.5, "f4")
            file[f"coarse{number}"] = rng.normal(1e7, 3, 60).astype("f4")
            file[f"gaps{number}"] = np.where(np.arange(60) % 5, rng.normal(size=60), np.nan)
        options = " ".join(f"--feature {name}" for name in file)
        file["y"] = rng.normal(size=60)
    command(f"{action} raw.h5 {options} --label y --missing mean --out data/train")
    notes = capsys.readouterr().err
    for kind in "in all samples", "rounds them", "is imputed":
        assert notes.count(kind) == 1
    assert "'gaps1', 'gaps2', 'gaps3', 'gaps4', 'gaps5' and 2 more" in notes
    command("init data/train")
    assert capsys.readouterr().err.count("in all samples") == 1
    command("train run.toml --set train.epochs=1")
    assert capsys.readouterr().err.count("in all samples") == 1


def test_merging_keeps_options_warnings_and_other_notes():
    option = Option("--label", "a")
    skipped = [MessageText(f"{name!r} holds strings and is skipped: ", option) for name in "abc"]
    others = ["plain", "'a' lacks 1 of 9 values", "'b' lacks 2 of 9 values"]
    others += [WarningText(f"{name!r} has {n} gaps") for n, name in enumerate("abc")]
    others += [f"{name!r} is not an input, because of {name.upper()}" for name in "abc"]
    first, *rest = merge_notes([*skipped, *others, *skipped, "plain"])
    assert option in parts_of(first) and first.endswith("(likewise 'b', 'c')")
    assert rest == others and isinstance(rest[-4], WarningText)


def test_a_merged_note_claims_only_common_values_for_all_names():
    names = "a", "b c", "d's"
    (note,) = merge_notes(f"{name!r} lacks {n} values" for n, name in enumerate(names))
    assert note == """'a' lacks 0 values (likewise 'b c', "d's", with their own values)"""
    (note,) = merge_notes(
        note_column(n, WarningText("has 2; add --read NAME=id")) for n in names[:2] + ("e",)
    )
    assert note == "column 'a': has 2; add --read a=id (likewise 'b c', 'e')"
    assert isinstance(note, WarningText)
