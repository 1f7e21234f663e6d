"""Custom importers that were written for mpidl 0.2.0."""

from dataclasses import replace

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.data.formats import IMPORTERS
from mpidl.data.sources.source import Importer, Source, source_from_arrays
from tests.support.commands import mpidl

__all__ = ["mpidl"]  # a fixture
ARRAYS = {
    "wind": np.random.default_rng(0).normal(size=(20, 2, 4, 6)),
    "site": np.arange(40.0).reshape(20, 2),
    "word": np.arange(20) % 5,
    "kind": np.arange(20) % 2,
}


def read(start, stop):
    return {name: array[start:stop] for name, array in ARRAYS.items()}


class WindImporter(Importer):
    INPUT = "wind fields"
    SUFFIXES = (".wind",)

    @classmethod
    def open(cls, paths, roles, options):
        return Source(
            20,
            read,
            class_names=("calm", "storm"),
            label="kind",
            notes=("read by hand",),
            roles={"word": "feature"},
            classes={"word": 5},
            units={"wind": "m/s"},
            references={"wind": {"positive": "up"}},
            fills={"site": 0.0},
            columns={"site": ("lat", "lon")},
            levels=("wind",),
            keys=[str(number) for number in range(20)],
            shared=2,
        )


@pytest.mark.ci
def test_an_importer_with_all_old_arguments_is_sharded(mpidl, tmp_path, monkeypatch):
    monkeypatch.setitem(IMPORTERS.entries, "wind", f"{__name__}:WindImporter")
    (tmp_path / "a.wind").touch()
    options = "--out", tmp_path / "data", "--split", "0.5,0.5", "--missing", "mean"
    with pytest.warns(DeprecationWarning, match="class_names"):
        status, result, messages = mpidl("shard", tmp_path / "a.wind", *options)
    assert status == 0, messages
    assert "read by hand" in result["notes"]
    with Reader(tmp_path / "data/test") as reader:
        fields, arrays = reader.manifest.fields, reader.read([(0, len(reader))])
    # The two samples that share steps with the training split are in neither split.
    np.testing.assert_array_equal(arrays["wind"], np.moveaxis(ARRAYS["wind"], 1, -1)[12:])
    assert (fields["kind"].role, fields["kind"].class_names) == ("label", ("calm", "storm"))
    assert (fields["word"].role, fields["word"].classes) == ("feature", 5)
    assert (fields["wind"].units, fields["wind"].reference) == ("m/s", {"positive": "up"})
    assert (fields["site"].fill, fields["site"].columns) == (0.0, ("lat", "lon"))


def test_positional_arguments():
    with pytest.warns(DeprecationWarning):
        source = Source(20, read, ("calm", "storm"), "kind", ("word",), ("a note",))
    assert (source.label, source.class_names) == ("kind", ("calm", "storm"))
    assert (source.candidates, source.notes) == (("word",), ("a note",))


def test_replace_and_old_attributes():
    source = source_from_arrays({"x": ARRAYS["site"], "Y": ARRAYS["kind"]}, "arrays")
    with pytest.warns(DeprecationWarning):
        source = replace(source, class_names=("calm", "storm"), units={"x": "m"})
        source = replace(source, units={**source.units, "Y": "1"})
    assert source.fields["Y"].class_names == ("calm", "storm")
    assert [field.units for field in source.fields.values()] == ["m", "1"]
