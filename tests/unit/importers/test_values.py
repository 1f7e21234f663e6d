"""Only what was asked for is an input, and only values are numbers."""

import re
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.api.inputs.arrays import read_frame
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import DataError
from tests.support.commands import configure
from tests.support.data.opened import read_all


def draw(*shape):
    return np.random.default_rng(shape).normal(size=shape).astype(np.float32)


def write_arrays(path="a.h5", **arrays):
    with h5py.File(path, "w") as file:
        file.update(arrays)


def list_fields(folder="data"):
    return load_manifest(Path(folder)).fields


def train(shell):
    shell(f"train {configure(Path.cwd())} --set train.global_batch=4")
    return mpidl.load("run")


@pytest.mark.parametrize(
    "option", ["--read lek=drop", "--missing-value lek=5", "--axes lek=n,x", "--read lek=time"]
)
def test_a_name_that_no_array_has_is_an_error(shell, option):
    write_arrays(x=draw(12, 3), leak=draw(12, 2), y=draw(12))
    assert "'lek'" in shell(f"shard a.h5 {option} --out data", fails=True)
    assert not Path("data").exists()


def test_a_name_may_belong_to_either_side_of_a_join(shell):
    write_arrays(x=draw(12, 3), leak=draw(12, 2))
    pd.DataFrame({"y": draw(12), "remark": draw(12) * 2}).to_csv("y.csv", index=False)
    command = "shard a.h5 --label-files y.csv --label y --out data --read leak=drop"
    assert "'remarc'" in shell(f"{command} --read remarc=drop", fails=True)
    shell(f"{command} --read remark=drop")
    assert "leak" not in list_fields()


def test_a_name_may_belong_to_one_of_the_merged_files(shell):
    write_arrays(x=draw(12, 3), leak=draw(12, 2))
    write_arrays("b.h5", y=draw(12))
    assert "'lek'" in shell("shard a.h5 b.h5 --read lek=drop --out data", fails=True)
    shell("shard a.h5 b.h5 --read leak=drop --out data")
    assert set(list_fields()) == {"x", "y"}


@pytest.mark.parametrize("command", ["shard", "index"])
def test_unwritten_samples_need_a_decision(shell, command):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", (30, 4), "f4", chunks=(10, 4))[:20] = draw(20, 4)
        file.create_dataset("y", (30,), "f4", chunks=(30,))[:20] = draw(20)
    command += " a.h5 --out data --overwrite"
    assert "20:30" in shell(command, fails=True)
    assert "20:25" in shell(f"{command} --rows :25", fails=True)
    for option, count in ("--rows :20", 20), ("--isel sample=:20", 20), ("--read x=number", 30):
        shell(f"{command} {option}")
        assert len(read_all("data")["x"]) == count


@pytest.mark.parametrize("fill", [None, 1])
def test_a_sparse_array_with_labels_is_data_if_it_has_a_fill_value(shell, fill):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", (30, 4), "f4", chunks=(10, 4), fillvalue=fill)[:20] = draw(20, 4)
        file["y"] = draw(30)
    assert "20:30" in shell("shard a.h5 --out data", fails=fill is None)
    shell("shard a.h5 --read x=number --overwrite --out data")
    assert len(read_all("data")["x"]) == 30


@pytest.mark.parametrize(("command", "mark"), [("shard", -999), ("index", 9999)])
def test_a_sentinel_in_an_array_needs_a_decision(shell, command, mark):
    x = draw(12, 3) + 280
    x[3, 1] = mark
    write_arrays(x=x, y=draw(12))
    command += " a.h5 --out data --overwrite"
    message = shell(command, fails=True)
    shell(f"{command} {re.search(r'--missing-value .*? mean', message)[0]}")
    assert list_fields()["x"].missing[1] == pytest.approx(np.delete(x[:, 1], 3).mean())
    shell(f"{command} {re.search(r'--read x=[a-z]+', message)[0]}")
    assert read_all("data")["x"][3, 1] == mark
    shell("shard a.h5 --like data --out more")


@pytest.mark.parametrize(
    ("cells", "fails"),
    [([3.5, 17.2, 999.9], True), ([0, 350, 999], True), ([1, 5, 99], True), ([1, 45, 99], False)],
)
def test_a_high_sentinel_is_an_error_if_it_is_far_away(shell, cells, fails):
    pd.DataFrame({"x": cells * 4, "y": draw(12)}).to_csv("a.csv", index=False)
    assert "--missing-value" in shell("shard a.csv --out data", fails=fails)


@pytest.mark.slow
def test_each_column_of_a_long_vector_has_its_own_mean(shell):
    x = draw(6, 5000) + np.arange(5000, dtype=np.float32)
    x[0, 7] = np.nan
    write_arrays(x=x, y=draw(6))
    shell("shard a.h5 --missing mean --out data")
    np.testing.assert_allclose(list_fields()["x"].missing, np.nanmean(x, 0, np.float64), atol=1e-6)
    assert np.isfinite(train(shell).predict(x)).all()


@pytest.mark.parametrize("command", ["shard", pytest.param("index", marks=pytest.mark.slow)])
def test_the_padding_of_a_label_is_missing(shell, command):
    with h5py.File("a.h5", "w") as file:
        for n in range(8):
            file[f"run{n}/x"], file[f"run{n}/y"] = draw(3 + n % 2, 2), 5 + draw(3 + n % 2, 2)
    shell(f"{command} a.h5 --feature */x --label */y --sample-per group --pad 0 --out data")
    fields = list_fields()
    assert fields["y"].present == pytest.approx(7 / 8)
    assert fields["y"].statistics.mean == pytest.approx(5 + np.r_[draw(3, 2), draw(4, 2)].mean())
    assert not fields["x"].missing and not read_all("data")["x"][0, 3].any()
    run = train(shell)
    assert run.evaluate("a.h5")["loss"] == pytest.approx(run.evaluate("data")["loss"])


def test_several_binary_labels_may_have_gaps(shell):
    x = draw(40, 2)
    y = np.where(draw(40, 3) > 0.8, np.nan, np.c_[x > 0, x.sum(axis=1) > 0])
    table = pd.DataFrame(x, columns=["p", "q"])
    table[["a", "b", "c"]] = pd.DataFrame(y).astype("Int64")
    table.to_csv("a.csv", index=False)
    command = "shard a.csv --label a --label b --label c --out data"
    assert shell(command, fails=True).count("add --missing mean") == 1
    shell(f"{command} --missing mean")
    np.testing.assert_array_equal(read_all("data")["label"], y)
    run = train(shell)
    p, known = run.predict_proba("a.csv").astype(np.float64), ~np.isnan(y)
    hits = ((p > 0.5) & (y == 1)).sum()
    for data in "a.csv", "data":
        result = run.evaluate(data)
        assert result["loss"] == pytest.approx(
            -np.log(np.where(y == 1, p, 1 - p))[known].mean(), 1e-4
        )
        assert result["micro_f1"] == pytest.approx(
            2 * hits / ((p > 0.5)[known].sum() + (y == 1).sum())
        )


def test_categories_of_numbers_are_encoded_as_in_csv(shell):
    table = pd.DataFrame({"site": [3, 10, 20] * 4, "z": draw(12), "y": draw(12) * 2})
    table.to_csv("a.csv", index=False)
    table.to_parquet("a.parquet")
    table.astype({"site": "category"}).to_parquet("b.parquet")
    shell("shard a.csv --read site=category --out expected")
    for files in "a.parquet --read site=category", "b.parquet":
        shell(f"shard {files} --out data --overwrite")
        assert list_fields()["features"].columns == ("site=10", "site=20", "site=3", "z")
        np.testing.assert_allclose(read_all("data")["features"], read_all("expected")["features"])
    run = train(shell)
    np.testing.assert_allclose(run.predict("a.parquet"), run.predict("a.csv"), rtol=1e-5)


def test_fractions_and_complex_columns_are_inputs():
    z = draw(12) + 1j * draw(12, 1)[:, 0]
    table = pd.DataFrame({"cell_id": draw(12), "z": z, "site": pd.Categorical([1, 2] * 6)})
    read = read_frame(table)
    assert read.columns == ("cell_id", "z.real", "z.imag", "site=1", "site=2")
    np.testing.assert_array_equal(read.values[:, 1] + 1j * read.values[:, 2], z)


@pytest.mark.parametrize("command", ["shard", "index"])
def test_case_does_not_split_the_class_of_an_array(shell, command):
    write_arrays(x=draw(12, 2), y=[b"clay", b" Clay", b"clay", b"Sand"] * 3)
    shell(f"{command} a.h5 --label y --out data")
    assert list_fields()["y"].class_names == ("Sand", "clay")
    assert read_all("data")["y"].tolist() == [1, 1, 1, 0] * 3
    write_arrays("b.h5", x=draw(12, 2), y=[b"CLAY", b"Clay", b"clay", b"sand"] * 3)
    shell("shard b.h5 --like data --out more")
    assert read_all("more")["y"].tolist() == [1, 1, 1, 0] * 3
    run = train(shell)
    assert run.evaluate("b.h5")["loss"] == pytest.approx(run.evaluate("data")["loss"])


def test_the_splits_of_a_file_share_one_spelling(shell):
    y = np.array(["clay", "sand"] * 4)
    np.savez("a.npz", x_train=draw(8, 2), y_train=y, x_test=draw(2, 2), y_test=["Sand", "clay"])
    shell("shard a.npz --out data")
    assert read_all("data/test")["y"].tolist() == [1, 0]


@pytest.mark.parametrize("kind", ["arrays", "folders"])
def test_short_class_names_need_a_decision(shell, kind):
    names = ["Co", "CO", "Clay", "clay"]
    source = "a.npz"
    np.savez(source, x=draw(8, 2), y=names * 2)
    if kind == "folders":
        image, source = pytest.importorskip("PIL.Image").new("L", (4, 4)), "photos"
        for name in names:
            Path(source, name).mkdir(parents=True)
            image.save(f"{source}/{name}/a.png")
    command = f"shard {source} --out data --overwrite"
    options = re.findall(r"--read \w+=\w+", shell(command, fails=True))[:2]
    for option, count in zip(options, (4, 2), strict=True):
        shell(f"{command} {option}")
        assert max(field.classes or 0 for field in list_fields().values()) == count
        shell(f"shard {source} --like data --out more --overwrite")


@pytest.mark.parametrize("name", ["a.npz", "a.csv"])
def test_na_as_a_label_needs_a_decision(shell, name):
    labels = ["NA", "DE", "FR"] * 4
    np.savez("a.npz", x=draw(12, 2), y=labels)
    pd.DataFrame({"x": draw(12), "y": labels}).to_csv("a.csv", index=False)
    command = f"shard {name} --out data --overwrite"
    options = re.search(r"add (--read \S+) .*? or (.*?) if", shell(command, fails=True)).groups()
    for option, count in zip(options, (12, 8), strict=True):
        shell(f"{command} {option}")
        assert load_manifest(Path("data")).samples == count


@pytest.mark.slow
def test_case_does_not_split_a_category_in_fit(tmp_path):
    table = pd.DataFrame({"metal": ["Co", "CO", "Co", "Fe"] * 4, "z": draw(16)})
    y = ["clay", "Clay ", "clay", "ph", "ph", "ph", "pH", "clay"] * 2
    options = {"epochs": 1, "verbose": False, "output": tmp_path / "run", "overwrite": True}
    with pytest.raises(DataError, match="metal=anycase"):
        mpidl.fit(table, y, **options)
    with pytest.raises(DataError, match="y=anycase"):
        mpidl.fit(table, y, reading={"read": "metal=anycase"}, **options)
    mpidl.fit(table, y, reading={"read": "metal=anycase y=anycase"}, **options)
    run = mpidl.load(tmp_path / "run")
    assert list(run.classes) == ["clay", "ph"]
    typed = table.assign(metal=table.metal.str.lower())
    assert (
        run.evaluate(typed, [word.upper() for word in y])["loss"] == run.evaluate(table, y)["loss"]
    )


@pytest.mark.parametrize("size", ["", "--size 4"])
def test_the_nodata_value_of_integer_pixels_is_missing(shell, size):
    tifffile = pytest.importorskip("tifffile")
    pixels = np.full((8, 8), 50, np.uint16)
    pixels[:3, :3] = 7000
    for name in "ab":
        Path("tiles", name).mkdir(parents=True)
        tifffile.imwrite(f"tiles/{name}/1.tif", pixels, extratags=[(42113, "s", 0, "7000", True)])
    command = f"shard tiles {size} --out data --overwrite"
    assert "nodata" in shell(command, fails=True)
    shell(f"{command} --missing mean")
    assert list_fields()["image"].statistics.mean == 50
    shell(f"{command} --read image=number")
    assert list_fields()["image"].statistics.mean > 50


def test_a_label_for_each_file_needs_a_decision(shell):
    for n in range(2):
        write_arrays(f"{n}.h5", x=draw(5, 3), y=n / 3)
    command = "shard 0.h5 1.h5 --feature x --label y --out data --overwrite"
    options = re.findall(r"--sample-per \w+", shell(command, fails=True))
    for option, count in zip(options, (2, 10), strict=True):
        shell(f"{command} {option}")
        assert len(read_all("data")["y"]) == count
