"""A window holds consecutive steps of one run, and --isel counts within each run."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.data import ShardWriter
from mpidl.data.storage.hdf5 import h5py
from tests.support.commands import configure
from tests.support.data.opened import read_all

PAIRS = "--feature u --label u --frames 1 --ahead 1 --overwrite --out data"
RUN, STEP = np.divmod(np.arange(80), 20)
TURNS = np.arange(80).reshape(4, 20).T.ravel()  # the runs alternate
JITTERED = 0.1 * STEP + np.random.default_rng(0).uniform(0, 0.004, 80)
GROWING = np.linspace(0.01, 0.04, 80)
STEADY = np.arange(80.0)
U = 100.0 * RUN + STEP + 0.5


def write_dataset(u=U, **columns):
    with ShardWriter("flow") as writer:
        writer.describe(axes={"u": "x"}, others=list(columns))
        writer.append(u=np.repeat(u[:, None], 3, axis=1), **columns)


def write_table(path, rows=slice(None), **columns):
    cells = np.column_stack([np.asarray(values).astype(str) for values in columns.values()])[rows]
    np.savetxt(path, cells, "%s", ",", header=",".join(columns), comments="")


def write_snapshots(values):
    for name, value in values.items():
        Path(name).parent.mkdir(exist_ok=True)
        with h5py.File(name, "w") as file:
            file["u"] = np.full((2, 2), value + 0.5)
    return " ".join(sorted(values))  # as a shell lists them


def read_pairs(folder="data"):
    """Return the sorted pairs of an input and its label."""
    arrays = read_all(folder)
    names = ("u_past", "u") if "u_past" in arrays else ("features", "label")
    inputs, labels = (arrays[name].reshape(len(arrays[name]), -1)[:, -1] for name in names)
    return sorted(zip(inputs.tolist(), labels.tolist(), strict=True))


def pairs_of(values, stride=1):
    return sorted((value, value + stride) for value in values if value + stride in values)


@pytest.mark.parametrize(
    "columns",
    [
        {"run": RUN},
        {"run": RUN % 2},
        {"run": RUN, "time": JITTERED},
        {"run": RUN, "time": 4.0 * STEP + RUN},
        {"time": JITTERED},
        {"u": U[TURNS], "run": RUN[TURNS]},
        {"u": U[TURNS], "member": RUN[TURNS] % 2, "experiment": RUN[TURNS] // 2},
    ],
)
def test_series_end_where_a_run_ends(shell, columns):
    write_dataset(**columns)
    assert "warning" not in shell(f"index flow {PAIRS}")
    assert read_pairs() == pairs_of(U)


@pytest.mark.parametrize("suffix", ["csv", "h5", "npz"])
@pytest.mark.parametrize("option", ["", "--read episode=drop"])
def test_a_run_column_need_not_be_a_feature(shell, suffix, option):
    write_table("a.csv", episode=RUN, u=U)
    np.savez("a.npz", episode=RUN, u=U)
    with h5py.File("a.h5", "w") as file:
        file.update(episode=RUN, u=U)
    shell(f"shard a.{suffix} {PAIRS} {option if suffix == 'csv' else ''}")
    assert read_pairs() == pairs_of(U)


@pytest.mark.parametrize("times", [4.0 * STEP + RUN, np.random.default_rng(0).permutation(STEADY)])
def test_ranks_that_take_turns_write_one_series(shell, times):
    write_dataset(u=times, time=times)
    shell(f"index flow {PAIRS}")
    assert read_pairs() == pairs_of(STEADY)


@pytest.mark.parametrize(
    "columns",
    [
        {"date": np.datetime64("2020-01-01") + np.arange(80), "member": STEP % 7},
        {"time": STEADY, "case": np.random.default_rng(0).integers(0, 6, 80)},
        {"hour_of_day": np.arange(80) % 24},
    ],
)
def test_a_recurring_quantity_ends_no_series(shell, columns):
    write_table("a.csv", **columns, u=STEADY + 0.5)
    shell(f"shard a.csv {PAIRS}")
    assert read_pairs() == pairs_of(STEADY + 0.5)


def test_a_count_that_is_named_like_a_run_needs_another_name(shell):
    write_table("a.csv", member=np.r_[STEP[:-1] % 3, 9], u=STEADY + 0.5)
    option = "--rename member=member_count"
    assert option in shell(f"shard a.csv {PAIRS}", fails=True)
    shell(f"shard a.csv {PAIRS} {option}")
    assert read_pairs() == pairs_of(STEADY + 0.5)


def test_files_without_times_continue_only_on_request(shell):
    for run in range(4):
        write_table(f"{run * 4}.csv", run == RUN, u=STEADY + 0.5)
    command = f"shard 0.csv 12.csv 4.csv 8.csv {PAIRS}"
    assert "--rows-as-steps" in shell(command)
    assert len(read_pairs()) == 76
    assert "--rows-as-steps" in shell(f"{command} --frames 30", fails=True)
    assert "--isel sample=5:" in shell(f"{command} --isel time=5:", fails=True)
    shell(f"{command} --rows-as-steps --isel time=5:")
    assert read_pairs() == pairs_of(STEADY[5:] + 0.5)


@pytest.mark.parametrize(
    ("columns", "options"),
    [({}, "--rows-as-steps"), ({"time": GROWING.cumsum(), "dt": GROWING}, "--feature dt")],
)
def test_steps_that_may_be_uneven_are_confirmed(shell, columns, options):
    write_dataset(u=STEADY, **columns)
    assert options.split()[0] in shell(f"index flow {PAIRS}", fails=True)
    for option in {options, "--rows-as-steps"}:
        shell(f"index flow {PAIRS} {option}")
        assert read_pairs() == pairs_of(STEADY)


@pytest.mark.parametrize("text", ["5:", "5:-5", ":7", "3::2", "-9::3"])
@pytest.mark.parametrize(
    "columns", [{"run": RUN}, {"time": JITTERED}, {"run": RUN, "time": 1.0 * STEP}]
)
def test_isel_counts_the_steps_of_each_run(shell, columns, text):
    rows = np.delete(np.arange(80), [39, 58, 59])
    write_table("a.csv", rows, **columns, u=U)
    selection = slice(*(int(part) if part else None for part in text.split(":")))
    expected = np.concatenate([U[rows][RUN[rows] == run][selection] for run in range(4)])
    shell(f"shard a.csv {PAIRS} --isel time={text}")
    assert read_pairs() == pairs_of(expected, selection.step or 1)
    shell(f"shard a.csv --label u --isel time={text} --out rows")
    np.testing.assert_array_equal(read_all("rows")["label"].ravel(), expected)


@pytest.mark.parametrize(
    "values",
    [
        {f"run{run}/out_{step}.h5": 100 * run + step for run in (1, 2) for step in range(12)},
        {f"{name}_{step}.h5": ord(name) * 50 + step for name in "ab" for step in range(12)},
        {f"out_{50 * step}.h5": step for step in range(12) if step != 5},
        {f"{np.datetime64('2024-01-27') + step}.h5": step for step in range(9)},
    ],
)
def test_snapshots_follow_the_numbers_in_their_names(shell, values):
    shell(f"shard {write_snapshots(values)} --sample-per file {PAIRS}")
    assert read_pairs() == pairs_of([value + 0.5 for value in values.values()])


def test_names_with_two_orders_are_refused(shell):
    write_snapshots({f"v1.{step}.h5": step for step in range(8, 13)})
    command = f"shard 'v*.h5' --sample-per file {PAIRS}"
    assert "--rows-as-steps" in shell(command, fails=True)
    shell(f"{command} --rows-as-steps")
    assert read_pairs() == pairs_of(np.arange(8, 13) + 0.5)


@pytest.mark.ci
def test_a_model_ends_windows_at_the_groups_of_its_training(shell):
    write_table("a.csv", patient=np.array(list("abcd"))[RUN], u=U)
    shell("shard a.csv --label u --frames 3 --ahead 1 --split 0.5,0.5 --group patient --out data")
    assert read_all("data/train")["features"].shape == (2 * 17, 3, 1)
    Path("data").rename("splits")
    Path("splits/train").rename("data")
    shell(f"train {configure(Path.cwd())}")
    write_table("a.csv", patient=np.array(list("wxyz"))[RUN], u=U)
    write_table("b.csv", u=U)
    for name, count in {"a": 4 * 18, "b": 78}.items():
        shell(f"predict run {name}.csv --out {name}.npz")
        assert len(np.load(f"{name}.npz")["value"]) == count


@pytest.mark.parametrize("option", ["--split site", "--split 0.5,0.5 --group site"])
def test_the_category_that_decides_a_split_is_no_input(shell, option):
    write_table("a.csv", site=np.where(RUN < 2, "train", "test"), a=JITTERED, y=U)
    shell(f"shard a.csv {option} --out data")
    assert read_all("data/train")["features"].shape == (40, 1)


@pytest.mark.parametrize("are_classes", [False, True])
def test_a_random_split_keeps_hdf5_groups_whole(shell, are_classes):
    with h5py.File("a.h5", "w") as file:
        for group in range(10):
            file[f"demo_{group}/x"] = np.full((20, 2), group + 0.5)
            file[f"demo_{group}/y"] = np.full(20, group if are_classes else group % 2)
    command = "shard a.h5 --feature */x --label */y --split 0.7,0.3 --overwrite --out data"
    for option in "", "--group row":
        shell(f"{command} {option}")
        train, test = (set(read_all(f"data/{part}")["x"][:, 0]) for part in ("train", "test"))
        assert train.isdisjoint(test) == (not are_classes and not option)


@pytest.mark.parametrize("other", ["a.csv", "link.csv", "'?.csv'"])
def test_a_file_that_is_given_twice_is_refused(shell, other):
    write_table("a.csv", a=JITTERED, y=U)
    Path("link.csv").symlink_to("a.csv")
    assert "is given twice" in shell(f"shard a.csv {other} --out data", fails=True)
