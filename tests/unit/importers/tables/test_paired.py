"""Features in one table and labels in another."""

import re
from pathlib import Path

import numpy as np
import pytest

from tests.support.commands import configure
from tests.support.data.opened import read_all

pandas = pytest.importorskip("pandas")
X = np.random.default_rng(0).normal(size=(40, 3)).astype("f4")
Y = X.sum(axis=1)
FEATURES = pandas.DataFrame(X, columns=["a", "b", "y"])
IDS = np.arange(100, 140)


def write(name, columns):
    table = pandas.DataFrame(columns)
    table.to_parquet(name) if name.endswith(".parquet") else table.to_csv(name, index=False)


def assert_paired(folder="data"):
    stored = read_all(folder)
    np.testing.assert_allclose(stored["features"], X, rtol=1e-6)
    np.testing.assert_allclose(stored["label"].reshape(len(X), -1)[:, 0], Y, rtol=1e-6)


@pytest.mark.parametrize(
    ("files", "labels", "options"),
    [
        ("x.csv y.csv", {"t": Y}, "--label t"),
        ("y.csv x.csv", {"t": Y, "event": IDS % 2 + 0.5}, "--label t --label event"),
        ("x.csv y.csv", {"a": -X[:, 0], "t": Y}, "--label t"),
        ("x.parquet y.parquet", {"t": Y, "other": -Y}, "--label t"),
        ("x.csv y.parquet", {"id": IDS, "t": Y}, "--label t --feature a --feature b --feature y"),
    ],
)
def test_the_error_for_a_pair_gives_a_command_that_pairs_it(shell, files, labels, options):
    for name in files.split():
        write(name, FEATURES if name[0] == "x" else labels)
    message = shell(f"shard {files} {options} --out data", fails=True)
    assert "--missing" not in message
    shell(re.search(r"mpidl (shard .*) with your", message)[1] + f" {options} --out data")
    assert_paired()


@pytest.mark.parametrize(
    "labels", [{"t": Y}, {"id": IDS, "t": Y, "u": -Y}, {"y": Y}, {"a": X[:, 0], "t": Y}]
)
def test_labels_need_no_names(shell, labels):
    write("x.csv", FEATURES.assign(id=IDS))
    write("y.csv", labels)
    shell("shard x.csv --label-files y.csv --out data")
    assert_paired()
    shell("shard x.csv --label-files y.csv --like data --out more")
    assert_paired("more")


def test_a_model_predicts_from_the_features_alone(shell):
    write("x.csv", FEATURES)
    write("y.csv", {"kind": np.where(Y > 0, "up", "down"), "site": IDS // 10})
    options = "--label kind --read site=id --split 0.5,0.5 --group site"
    shell(f"shard x.csv --label-files y.csv {options} --out data")
    for split in ("train", "test"):
        stored = read_all(f"data/{split}")
        np.testing.assert_array_equal(stored["label"], stored["features"].sum(axis=1) > 0)
    shell(f"train {configure(Path.cwd())} --set data.train=data/train --set train.global_batch=4")
    shell("predict run x.csv --out p.csv")
    assert len(pandas.read_csv("p.csv")) == len(X)


def test_files_without_headers_pair_up_by_their_names(shell):
    for number, rows in ((10, slice(25)), (9, slice(25, None))):
        np.savetxt(f"x_{number}.csv", X[rows], delimiter=",")
        np.savetxt(f"y_{number}.csv", Y[rows])
    shell("shard x_10.csv x_9.csv --label-files y_*.csv --out data")
    assert_paired()


def test_results_of_a_function_pair_up(shell):
    write("x.csv", FEATURES)
    write("y.csv", {"t": Y})
    options = "--open pandas:read_csv --label t --out data"
    assert "--label-files" in shell(f"shard x.csv y.csv {options}", fails=True)
    shell(f"shard x.csv --label-files y.csv {options}")
    assert_paired()


def test_arrays_take_their_labels_from_a_table(shell):
    np.savez("x.npz", features=X)
    write("y.csv", {"t": Y})
    shell("shard x.npz --label-files y.csv --feature features --label t --out data")
    assert_paired()


@pytest.mark.parametrize("key", ["id", "patient"])
def test_rows_in_another_order_are_joined_even_by_a_dropped_key(shell, key):
    write("x.csv", FEATURES.assign(**{key: IDS}))
    write("y.csv", {key: IDS[::-1], "t": Y[::-1]})
    shell(f"shard x.csv --label-files y.csv --read {key}=drop --out data")
    assert_paired()


def test_a_key_may_have_several_columns(shell):
    keys = {"site": IDS // 10, "depth": IDS % 10 / 3}
    write("x.parquet", FEATURES.assign(**keys).astype({"depth": "f4"}))
    labels = pandas.DataFrame({**keys, "t": Y}).round({"depth": 6})
    write("y.csv", labels.sample(frac=1, random_state=0))
    shell("shard x.parquet --label-files y.csv --read site=drop --read depth=drop --out data")
    assert_paired()


def test_keys_that_contradict_each_other_are_rejected(shell):
    write("x.csv", FEATURES.assign(id=IDS, patient=IDS))
    write("y.csv", {"id": IDS, "patient": IDS[::-1], "t": Y})
    assert "'patient'" in shell("shard x.csv --label-files y.csv --out data", fails=True)


def test_a_row_of_empty_cells_keeps_its_position(shell):
    inputs, labels = FEATURES.copy(), pandas.DataFrame({"t": Y})
    inputs.iloc[[20, 30]] = labels.iloc[[5, 20]] = np.nan
    write("x.csv", inputs)
    write("y.csv", labels)
    write("joined.csv", inputs.join(labels))
    shell("shard x.csv --label-files y.csv --label t --missing mean --out data")
    shell("shard joined.csv --label t --missing mean --out joined")
    np.testing.assert_equal(read_all("data"), read_all("joined"))


def test_a_copy_with_a_gap_is_no_label(shell):
    inputs = FEATURES.assign(a=np.where(IDS == 103, np.nan, X[:, 0]))
    write("x.csv", inputs)
    write("y.csv", {"a": inputs.a, "t": Y})
    shell("shard x.csv --label-files y.csv --missing mean --out data")
    np.testing.assert_allclose(read_all("data")["label"], Y, rtol=1e-6)


@pytest.mark.core
@pytest.mark.parametrize("is_key", [True, False])
def test_an_index_that_may_have_been_reset_needs_an_option(shell, is_key):
    order = np.random.default_rng(1).permutation(len(X))
    FEATURES.to_csv("x.csv")
    pandas.DataFrame({"t": Y[order] if is_key else Y}, index=order).to_csv("y.csv")
    command = "shard x.csv --label-files y.csv --label t --out data"
    message = shell(command, fails=True)
    option = re.search("--key '.*?'" if is_key else "--by-position", message)[0]
    shell(f"{command} {option}")
    assert_paired()


def test_other_lengths_are_rejected(shell):
    write("x.csv", FEATURES)
    write("y.csv", {"t": Y[1:]})
    assert "39 rows" in shell("shard x.csv --label-files y.csv --out data", fails=True)


@pytest.mark.parametrize("labels", [Y, IDS % 2])
def test_no_command_is_offered_whose_samples_lack_a_role(shell, labels):
    write("x.csv", FEATURES)
    write("whole.csv", FEATURES.assign(t=labels))
    write("y.csv", {"t": labels})
    write("stacked.csv", pandas.concat([FEATURES, pandas.DataFrame({"t": labels})]))
    for files in ("whole.csv x.csv", "whole.csv y.csv", "stacked.csv"):
        message = shell(f"shard {files} --label t --out data", fails=True)
        assert "--missing" not in message and "run:" not in message
    shell("shard x.csv y.csv --label t --real-labels --missing mean --out data", fails=True)


def test_the_remedy_for_an_autoencoder(shell):
    write("x.csv", FEATURES)
    command = "shard x.csv --feature a --feature b --label a --label b --out data"
    assert "the same files to --label-files" in shell(command, fails=True)
    shell(f"{command} --label-files x.csv")
    stored = read_all("data")
    np.testing.assert_array_equal(stored["features"], stored["label"])


def test_the_offered_command_skips_rows_without_a_label(shell):
    write("x.csv", FEATURES)
    write("y.csv", {"id": IDS, "t": np.where(IDS == 107, np.nan, Y)})
    message = shell("shard x.csv --label-files y.csv --out data", fails=True)
    shell(re.search(r"run: mpidl (.*)", message)[1])
    np.testing.assert_allclose(read_all("data")["label"], np.delete(Y, 7), rtol=1e-6)


def test_windows_have_the_past_of_their_label(shell):
    days = {"date": IDS.astype("M8[D]")}
    write("x.csv", FEATURES.assign(**days)[::-1])
    write("y.csv", pandas.DataFrame({**days, "t": Y})[::-1])
    shell("shard x.csv --label-files y.csv --frames 1 --ahead 1 --out data")
    np.testing.assert_allclose(read_all("data")["features"][:, 0], np.c_[X, Y][:-1], rtol=1e-6)


@pytest.mark.parametrize("files", ["x.parquet --label-files y.parquet", "0.parquet 1.parquet"])
def test_lists_and_intervals_in_files_that_are_read_separately(shell, files):
    bins = pandas.arrays.IntervalArray.from_arrays(IDS % 2, IDS % 2 + 1)
    table = pandas.DataFrame({"profile": list(X), "bin": bins, "t": Y})
    write("x.parquet", table[["profile", "bin"]])
    write("y.parquet", table[["t"]])
    write("0.parquet", table[:9].astype({"t": "f8"}))
    write("1.parquet", table[9:])
    shell(f"shard {files} --label t --out data")
    stored = read_all("data")
    np.testing.assert_array_equal(stored["profile"], X)
    np.testing.assert_array_equal(stored["features"], np.eye(2)[IDS % 2])
