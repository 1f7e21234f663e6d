"""`index` and `shard` join the datasets of a job array."""

from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader, ShardWriter
from mpidl.data.schema.field import Field
from mpidl.errors import DataError
from mpidl.importers.formats import joined
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises

pytestmark = pytest.mark.ci

SIZES = (5, 3, 7, 4)
DESCRIPTION = {"axes": {"u": ("r",)}, "units": {"u": "K"}, "coordinates": {"r": [0.0, 1.0, 2.0]}}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_task(task, arrays=(), **description):
    """Write samples whose values are 100 * task + step."""
    values = 100.0 * task + np.arange(SIZES[task])
    with ShardWriter(f"task{task}", labels="v") as writer:
        writer.describe(**DESCRIPTION | description)
        writer.append(**{"u": np.outer(values, np.ones(3)), "v": values} | dict(arrays))
    return f"task{task}"


@pytest.mark.core("index")
@pytest.mark.parametrize("command", ["index", "shard"])
def test_folders_keep_their_description_and_stay_in_one_split(command, monkeypatch):
    monkeypatch.setattr("mpidl.importers.formats.joined.MAX_OPEN", 1)
    options = ["--split", "0.7,0.3", "--group", "file", "--out", "all"]
    assert main([command, *map(write_task, range(4)), *options]) == 0
    (train, manifest), (test, _) = (read_dataset(Path("all", name)) for name in ("train", "test"))
    expected = [100 * task + step for task, size in enumerate(SIZES) for step in range(size)]
    assert sorted([*train["v"], *test["v"]]) == expected
    assert {*train["v"] // 100}.isdisjoint(test["v"] // 100)
    np.testing.assert_array_equal(train["u"][:, 2], train["v"])
    assert (manifest.fields["u"].units, manifest.fields["v"].role) == ("K", "label")
    assert manifest.grids.fields["u"].array("r").tolist() == [0, 1, 2]
    assert manifest.in_place == (command == "index")


@pytest.mark.parametrize("command", ["index", "shard"])
@pytest.mark.parametrize("column", ["", "time", "run"])
def test_no_window_spans_two_folders(command, column):
    folders = []
    for task, size in enumerate(SIZES):
        # Neither a time that continues nor a run number that repeats may connect two folders.
        columns = {"time": sum(SIZES[:task]) + np.arange(float(size)), "run": np.zeros(size, int)}
        arrays = {column: columns[column]} if column else {}
        folders.append(write_task(task, arrays, others=list(arrays)))
    options = "--frames 2 --ahead 1 --out all" + " --read run=series" * (column == "run")
    assert main([command, *folders, *options.split()]) == 0
    windows = read_dataset(Path("all"))[0]
    assert len(windows["v"]) == sum(SIZES) - 2 * len(SIZES)
    np.testing.assert_array_equal(windows["u"][..., 0], windows["v"][:, None] - [2, 1])


@pytest.mark.core
@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"arrays": {"w": np.ones(7)}}, "the field 'w'"),
        ({"arrays": {"v": np.ones((7, 2))}}, "float64[2]"),
        ({"units": {"u": "degC"}}, "degC"),
        ({"units": {}}, "units"),
        ({"units": {"u": "K", "r": "km"}}, "km"),
        ({"others": "u"}, "role"),
        ({"axes": {"u": ("z",)}, "coordinates": {}}, "axes"),
        ({"coordinates": {"r": [2.0, 1.0, 0.0]}}, "coordinate 'r'"),
        ({"coordinates": {"r": [0.0, 1.0, 2.5]}}, "coordinate 'r'"),
    ],
)
def test_a_difference_names_both_folders(change, text, capsys):
    folders = write_task(0), write_task(1), write_task(2, **change)
    assert main(["index", *folders, "--out", "all"]) != 0
    message = capsys.readouterr().err
    assert message.count("error") == 1 and all(part in message for part in ("task0", "task2", text))
    assert not Path("all").exists()


@pytest.mark.core
@pytest.mark.parametrize(
    ("folders", "text"),
    [("task0 empty", "is no dataset"), ("empty task0", "empty"), ("task0 ./task0", "the same")],
)
def test_other_folders_are_rejected(folders, text, capsys):
    write_task(0)
    Path("empty").mkdir()
    assert main(["index", *folders.split(), "--out", "all"]) != 0
    assert text in capsys.readouterr().err


@pytest.mark.core
def test_any_range_is_read_with_few_open_datasets(monkeypatch):
    class Part(list):
        fields = ("x",)

        def read(self, ranges):
            opened.add(id(self))
            return {"x": np.array(self[slice(*ranges[0])])}

        def close(self):
            opened.remove(id(self))

    monkeypatch.setattr(joined, "MAX_OPEN", 2)
    opened = set()
    whole = joined.JoinedDatasets([Part(range(*ends)) for ends in pairwise([0, 3, 4, 9, 11])])
    for start, stop in [(0, 11), (5, 5), (2, 6), (5, 7), (8, 11)]:
        assert whole.read(start, stop)["x"].tolist() == list(range(start, stop))
        assert (len(opened), whole.samples) == (2, 11)


@pytest.mark.core
def test_each_property_of_a_field_is_compared_in_both_directions():
    def describe(folder, role="feature", names="u", **facts):
        fields = dict.fromkeys(names, Field("int64", (2,), role, **facts))
        return SimpleNamespace(folder=folder, fields=fields, manifest=SimpleNamespace(grids=None))

    for facts, given, default in [
        ({"units": "K"}, "K", "none"),
        ({"axis_names": ("x",)}, "('x',)", "()"),
        ({"reference": {"frames": 2}}, "{'frames': 2}", "{}"),
        ({"classes": 3}, "3", "None"),
        ({"names": "uw"}, "", ""),
    ]:
        pair = describe("a", **facts), describe("b")
        for first, other in pair, pair[::-1]:
            with raises(DataError, file=other.folder, column="u" if given else "w") as caught:
                joined.require_equal_datasets(first, other, by_position=False)
            terms = (f"{given} in a", f"{default} in b") if given else ("a has", "b does not")
            assert all(term in caught.value.what for term in terms) and not caught.value.where
    labels = describe("a", "label", classes=3), describe("b", "label", classes=4)
    joined.require_equal_datasets(*labels, by_position=False)


@pytest.mark.core
def test_other_coordinates_can_be_joined_by_position_and_fields_can_be_selected():
    folders = write_task(0), write_task(1, coordinates={"r": [0.0, 1.0, 2.5]})
    with Reader(folders[0]) as first, Reader(folders[1]) as other:
        with raises(DataError, match=r"2\) in task0, but other values .*2\.5"):
            joined.require_equal_datasets(first, other, by_position=False)
        joined.require_equal_datasets(first, other, by_position=True)
        whole = joined.JoinedDatasets([first, other])
        np.testing.assert_equal(whole.read(4, 6, ["v"]), {"v": [4, 100]})
        assert joined.JoinedDatasets([first]).read(2, 2)["u"].shape == (0, 3)
