"""Generated pairs of files with misleading columns: no label may go to another sample."""

import re
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.common.keys import encode_keys
from mpidl.importers.formats import open_source
from tests.support.data.opened import read_all

pandas = pytest.importorskip("pandas")
Image = pytest.importorskip("PIL.Image")

START = np.datetime64("2021-05-01T00", "s")
# The columns of the key of sample n, and the names that the label file may use instead
KEYS = {
    "id": (lambda n: {"id": 100 + n}, {"id": "sample_id"}),
    "number": (lambda n: {"station": 7 + 3 * n}, {"station": "site"}),
    "name": (lambda n: {"name": [f"star {i}" for i in n]}, {"name": "object"}),
    "time": (lambda n: {"time": START + 3600 * n}, {"time": "timestamp"}),
    "mjd": (lambda n: {"mjd": 59000.123 + n // 5 * 30 + n % 5 / 100}, {"mjd": "epoch"}),
    "seconds": (lambda n: {"t": 1.7e9 + n // 20 * 86400 + n / 2}, {"t": "seconds"}),
    "years": (lambda n: {"station": n // 7 + 1, "year": 2000 + n % 7}, {}),
    "sweep": (lambda n: {"mach": n // 12 / 10, "alpha": n // 3 % 4 * 2, "flap": n % 3}, {}),
}
# Shared columns that are no key, and columns that only one file has
DECOYS = {
    "state": lambda rng, rows, side: rng.normal(size=rows),
    "flag": lambda rng, rows, side: rng.integers(3, size=rows),
    "fold": lambda rng, rows, side: rng.permutation(np.arange(rows) % 2),
    "index": lambda rng, rows, side: np.arange(rows),
    "rank": lambda rng, rows, side: rng.permutation(rows) if side == "y" else None,
    "row_id": lambda rng, rows, side: np.arange(rows) if side == "x" else None,
}


def write(name, columns):
    path = Path(name)
    if path.suffix == ".npz":
        np.savez(path, **columns)
    elif path.suffix == ".h5":
        with h5py.File(path, "w") as file:
            file.update(columns)
    else:
        getattr(pandas.DataFrame(columns), f"to_{path.suffix[1:]}")(path, index=False)
    return path


def draw_rows(rng):
    """Return the samples of both sides, which are equally many, and whether they are the same."""
    rows = int(rng.integers(24, 70))
    ours = np.arange(rows) if rng.random() < 0.5 else rng.permutation(rows)
    theirs = ours.copy()
    if is_other := rng.random() < 0.35:
        theirs += rng.choice([1, 7]) if rng.random() < 0.5 else rows * (theirs % 9 == 4)
    if rng.random() < 0.3:  # only neighbors change places
        theirs = theirs[np.argsort(np.arange(rows) // 5 + rng.random(rows))]
    elif rng.random() < 0.7:
        theirs = rng.permutation(theirs)
    return ours, theirs, not is_other


def write_tables(rng, ours, theirs):
    key = str(rng.choice([*KEYS]))
    make, others = KEYS[key]
    renames = others if rng.random() < 0.4 else {}
    sides = {
        "x": make(ours) | {"speed": ours + 0.25},
        "y": {renames.get(n, n): cells for n, cells in make(theirs).items()}
        | {"drag": theirs + 0.5},
    }
    for decoy in map(str, rng.choice([*DECOYS], rng.integers(3), replace=False)):
        for side, columns in sides.items():
            if (cells := DECOYS[decoy](rng, len(ours), side)) is not None:
                columns[decoy] = cells
    kinds = ["csv", "parquet"] + ["npz", "h5"] * (key not in ("name", "time"))
    return [write(f"{side}.{rng.choice(kinds)}", columns) for side, columns in sides.items()]


def write_photos(rng, ours, theirs):
    form = str(rng.choice(["img_{}", "{}", "scan{:03}"]))
    Path("x").mkdir()
    for n in ours:
        Image.fromarray(np.full((2, 2), n, "u1")).save(f"x/{form.format(n)}.png")
    spelled = str(rng.choice(["{}.png", "photos/{}.png", "{}.jpg"]))
    columns = {
        str(rng.choice(["id", "index", "photo_id"])): np.arange(len(theirs)) + rng.integers(2),
        "file": [spelled.format(form.format(n)) for n in theirs],
        "drag": theirs + 0.5,
    }
    return Path("x"), write("y.csv", columns)


def read_pairs(inputs, labels, **options):
    features = ["speed"] if inputs.suffix else []
    source = open_source([inputs], "drag", features=features, label_files=(labels,), **options)
    arrays = source.read(0, source.samples)
    by_role = {field.role: arrays[name] for name, field in source.fields.items()}
    return (by_role[role].reshape(source.samples, -1)[:, 0] // 1 for role in ("feature", "label"))


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.slow if n >= 12 else ()) for n in range(300)]
)
def test_generated_pairs_join_as_pandas_merges_them(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(seed)
    ours, theirs, are_same = draw_rows(rng)
    files = (write_photos if seed % 6 == 5 else write_tables)(rng, ours, theirs)
    if not are_same:
        with pytest.raises(DataError, match="--skip-unmatched"):
            read_pairs(*files)
    speed, drag = read_pairs(*files, skips_unmatched=not are_same)
    np.testing.assert_array_equal(speed, drag)
    merged = pandas.DataFrame({"n": ours}).merge(pandas.DataFrame({"n": theirs}))
    assert sorted(speed) == sorted(merged.n)


ROWS = np.arange(30)
ORDER = np.random.default_rng(0).permutation(ROWS)
COMMAND = "shard x.csv --label-files y.csv --feature speed --label drag --out data"


def assert_paired():
    stored = read_all("data")
    np.testing.assert_array_equal(stored["features"].ravel() + 0.25, stored["label"].ravel())


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ({"id": ROWS, "star": 5 * ROWS}, {"id": ROWS, "star": 5 * ORDER}),
        (
            {"id": ROWS, "a": ROWS // 6, "b": ROWS % 6},
            {"id": ROWS, "a": ORDER // 6, "b": ORDER % 6},
        ),
        ({"id": ROWS, "run": ROWS + 50}, {"id": ROWS, "run_id": ORDER + 50}),
        ({"number": ROWS}, {"sample": ORDER}),
    ],
)
def test_the_offered_key_decides_between_columns(shell, ours, theirs):
    write("x.csv", ours | {"speed": ROWS + 0.25})
    write("y.csv", theirs | {"drag": ORDER + 0.5})
    options = re.findall(r"--key [\w=]+(?: --key \w+)*", shell(COMMAND, fails=True))
    options = [option for option in options if option != "--key id"]
    assert f"(row {ORDER.argmin() + 1}) and " in shell(f"{COMMAND} {options[0]}")
    assert_paired()
    assert "'absent'" in shell(f"{COMMAND}2 --key absent", fails=True)


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ([f"train_{n}" for n in ROWS], [f"test_{n}" for n in ROWS]),
        ([f"train/{n}.png" for n in ROWS], [f"test/{n}.png" for n in ROWS]),
        (ROWS // 10, ROWS // 10 + 1),
        (ROWS + 0.5, ROWS + 100.5),
        (ROWS // 15 * 86400 + ROWS + 1.7e9 + 0.5, ROWS // 15 * 86400 + ROWS + 1.7e9 + 100.5),
    ],
)
def test_a_shared_column_that_differs_forbids_the_position(shell, ours, theirs):
    write("x.csv", {"which": ours, "speed": ROWS + 0.25})
    write("y.csv", {"which": theirs, "drag": ROWS + 0.5})
    assert "'which'" in shell(COMMAND, fails=True)
    shell(f"{COMMAND} --by-position")
    assert_paired()


def test_a_running_id_does_not_join_the_table_of_other_files(shell):
    Path("x").mkdir()
    for n in ROWS:
        Image.fromarray(np.full((2, 2), n, "u1")).save(f"x/test_{n}.png")
    write("y.csv", {"id": ROWS, "file": [f"train_{n}.png" for n in ROWS], "drag": ROWS + 0.5})
    assert "'file'" in shell("shard x --label-files y.csv --label drag --out data", fails=True)


def test_close_numbers_match_only_if_one_is_the_other_rounded():
    fine = np.array([59000.123, 59030.123, 59060.1234567, 0.1, 1 / 3])
    coarse = np.array([0.333333, np.float32(0.1), 59060.1, 59030.133, 59000.123])
    codes, _ = encode_keys(fine, coarse)
    assert (codes.inputs == codes.labels[::-1]).tolist() == [True, False, True, True, True]


@pytest.mark.parametrize(
    ("ours", "theirs", "step"),
    [("parquet", "parquet", 10), ("csv", "csv", 10), ("parquet", "csv", 1000)],
)
def test_times_may_differ_by_nanoseconds(shell, ours, theirs, step):
    times = START + (ROWS * step).astype("m8[ns]")
    write(f"x.{ours}", {"time": times, "speed": ROWS + 0.25})
    write(f"y.{theirs}", {"time": times[ORDER], "drag": ORDER + 0.5})
    shell(f"shard x.{ours} --label-files y.{theirs} --out data")
    assert_paired()
