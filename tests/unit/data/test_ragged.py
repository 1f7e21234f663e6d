"""Ragged fields: in memory, in shards, and from Python datasets and Parquet."""

import json

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.schema.manifest import load_manifest, parse_manifest
from mpidl.data.schema.ragged import Ragged, join_samples, peak_mean_rows
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.formats.python_dataset import open_python_dataset
from mpidl.importers.planning.split import by_class, divide
from tests.support.raising import raises
from tests.support.security.keys import keys as keys
from tests.unit.data.molecules import Molecules, assert_samples, shard


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    return shard(tmp_path_factory.mktemp("ragged") / "set")


def python_dataset(tmp_path, expression, count=3):
    """Return the name of a dataset whose sample `i` is an expression."""
    path = tmp_path / "data.py"
    path.write_text(
        "import collections, itertools, numpy as np\nreads = itertools.count()\n"
        f"class Data:\n    def __len__(self): return {count}\n"
        f"    def __getitem__(self, i): return {expression}\n"
    )
    return f"{path}:Data"


@pytest.mark.parametrize("axes", [(0,), (1,), (0, 2)])
@pytest.mark.parametrize("longest", [4, 200])
def test_indexing_agrees_with_a_list(rng, axes, longest):
    shapes = [[rng.integers(longest) if a in axes else 2 for a in range(3)] for _ in range(9)]
    samples = [rng.normal(size=shape) for shape in shapes]
    ragged = Ragged.from_samples(samples, axes)
    parts = [ragged[2:5], ragged[[8, 0, 0]], ragged[5:2], ragged[::-4], ragged[np.arange(0)]]
    expected = [*samples[2:5], samples[8], samples[0], samples[0], *samples[::-4], samples[-1]]
    for actual, sample in zip([*join_samples(parts), ragged[-1]], expected, strict=True):
        np.testing.assert_array_equal(actual, sample, strict=True)
    for padded, sample in zip(ragged.padded(7), samples, strict=True):
        widths = [(0, n) for n in np.max(shapes, axis=0) - sample.shape]
        np.testing.assert_array_equal(padded, np.pad(sample, widths, constant_values=7))
    if len(axes) == 1:
        np.testing.assert_array_equal(ragged.joined(), np.concatenate(samples, axes[0]))


def test_windows_are_sized_by_the_densest_run():
    assert peak_mean_rows(np.repeat([1, 1000], [10_000, 100])[:, None]) == 1000


@pytest.mark.ci("options0")
@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [[], ["--shared"], ["--compress", "gzip"], ["--seal-for", "alice"]]
)
def test_batches_equal_the_dataset(tmp_path, keys, options):
    with Reader(shard(tmp_path / "set", *options)) as reader:
        assert reader.fields["edge_index"].axes == (1,)
        assert_samples(reader.fields, reader.read([]), [])
        for window in (None, 2):
            loader = Loader(reader, LaneSampler(len(reader), 8, window=window))
            for epoch, step in ((0, 3), (1, 2)):
                for batch in loader.epoch(epoch, step):
                    assert_samples(reader.fields, batch.arrays, batch.samples)
            loader.close()


def test_dense_datasets_have_no_entries_for_ragged_fields(make_dataset):
    tree = json.loads((make_dataset()[0] / "manifest.json").read_text())
    assert "groups" not in tree["shards"][0]
    assert not {"ragged", "encoded"} & tree["fields"]["x"].keys()


@pytest.mark.ci
def test_stratified_split(tmp_path):
    shard(tmp_path / "set", "--split", "0.7,0.3", "--stratify")
    for part, indices in divide(
        by_class(np.arange(40) % 2), {"train": 0.7, "test": 0.3}, 0
    ).items():
        with Reader(tmp_path / "set" / part) as reader:
            assert reader.fields["rare"].axes == (0,)
            assert_samples(reader.fields, reader.read([(0, len(reader))]), indices)


@pytest.mark.ci
def test_a_mixture_needs_the_same_variable_axes(stored, tmp_path, rng):
    with raises(DataError, match="axes"):
        Mixture([Reader(stored), Reader(shard(tmp_path / "a", count=6, first=40))])
    alike = shard(tmp_path / "b", "--like", stored, count=6, first=40)
    with Mixture([Reader(stored), Reader(alike)]) as mixture:
        place, indices = rng.permutation(11), np.r_[1:3, 35:44]
        arrays = mixture.read([(1, 3), (35, 44)], place=place)
        assert_samples(mixture.fields, arrays, indices[np.argsort(place)])


@pytest.mark.ci
@pytest.mark.parametrize(
    ("dataset", "row", "value"),
    [
        ("z/offsets", 3, -1),
        ("z/offsets", 3, 1 << 62),
        ("z/offsets", 3, 0),
        ("z/offsets", -1, 5),
        ("pairs/sizes", 1, 2),
    ],
)
def test_invalid_offsets_are_rejected(tmp_path, dataset, row, value):
    folder = shard(tmp_path / "set", "--shards", 1, count=8)
    reader = Reader(folder, verify=False)
    with h5py.File(folder / "shard-00000.h5", "r+") as file:
        file[dataset][row] = value
    with raises(DataError, column=dataset.partition("/")[0]):
        Reader(folder, verify=False)
    with raises(DataError, column=dataset.partition("/")[0]):
        reader.read([(0, 8)])


@pytest.mark.parametrize(
    "change",
    [{"ragged": {"axes": [2], "mean_rows": 1}}, {"classes": 3}, {"encoded": "text"}],
)
def test_impossible_ragged_fields_are_rejected(stored, change):
    tree = json.loads((stored / "manifest.json").read_text())
    tree["fields"]["pos"] |= change
    with raises(DataError, match="'pos'"):
        parse_manifest(json.dumps(tree).encode(), stored)


@pytest.mark.ci
def test_built_in_tasks_name_padding(stored, tmp_path, capsys):
    with raises(DataError, column="pos", setting="data.feature"):
        load_manifest(stored).field_with_role("feature", "pos", "set")
    assert main(["init", str(stored), "--out", str(tmp_path / "run.toml")]) == 1
    assert "--pad" in capsys.readouterr().err
    with Reader(shard(tmp_path / "padded", "--pad", 0)) as reader:
        edges = reader.read([(1, 2)])["edge_index"][0]
    np.testing.assert_array_equal(edges, np.pad(Molecules()[1]["edge_index"], [(0, 0), (0, 2)]))


@pytest.mark.ci
def test_look(stored, capsys):
    assert main(["look", str(stored), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    fields = report["parts"][0]["fields"]
    assert not report["notes"] and fields["rare"]["max"] == 39
    assert (fields["edge_index"]["type"], fields["name"]["type"]) == ("int64[2, <=3]", "string")


@pytest.mark.parametrize(
    ("expression", "fields"),
    [
        ("np.ones((3, 8, 8)), i", {"x": "float64[3, 8, 8]", "y": "int64[]"}),
        ("[1] * i", {"x": "int64[<=2]"}),
        ("i, (True, 'a'), None", {"x0": "int64[]", "x1.0": "bool[]", "x1.1": "string"}),
        ("collections.namedtuple('P', 'a')(b'12')", {"a": "uint8[2]"}),
    ],
)
def test_kinds_of_samples(tmp_path, expression, fields):
    source = open_python_dataset(python_dataset(tmp_path, expression), {})
    assert {name: field.type_name for name, field in source.fields.items()} == fields


@pytest.mark.parametrize(
    ("expression", "term"),
    [
        ("{'a': [1, 1, 0.5][i]}", "sample 2"),
        ("{'a': np.zeros((1,) * (1 + i))}", "sample 1"),
        ("{'a': 1} if i else {'b': 1}", "sample 1"),
        ("{'a': 1 / (2 - i)}", "sample 2"),
        ("{'a': object()}", "sample 0"),
        ("{'a': np.zeros(1 + next(reads))}", "two reads"),
    ],
)
def test_bad_samples_are_named(tmp_path, expression, term):
    with raises(DataError, match=term):
        open_python_dataset(python_dataset(tmp_path, expression), {})


@pytest.mark.ci
def test_masked_labels_and_random_draws(tmp_path, capsys):
    name = python_dataset(tmp_path, "{'x': np.random.rand(np.random.randint(9)), 'y': [-100, i]}")
    assert main(["shard", name, "--out", str(tmp_path / "set")]) == 0
    assert "data.train" in capsys.readouterr().err
    assert Reader(tmp_path / "set").read([(2, 3)])["y"].tolist() == [[-100, 2]]


@pytest.mark.ci
def test_parquet_lists_of_unequal_length(tmp_path):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    columns = {
        "tokens": [[1, 2]] * 5 + [[3]],
        "hits": [[[0.5, i]] * (i % 3) for i in range(6)],
        "fixed": [[1.0, 2.0]] * 6,
    }
    path = tmp_path / "a.parquet"
    parquet.write_table(arrow.table(columns | {"label": [0, 1] * 3}), path, row_group_size=1)
    assert open_source([path]).sizes.keys() == {"tokens", "hits"}
    assert main(["shard", str(path), "--out", str(tmp_path / "set")]) == 0
    arrays = Reader(tmp_path / "set").read([(0, 6)])
    assert {name: [row.tolist() for row in arrays[name]] for name in columns} == columns
