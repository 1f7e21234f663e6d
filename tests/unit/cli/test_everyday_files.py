"""Files and names as people have them: edited images, pandas' index column, mistyped runs."""

import re
import subprocess
from pathlib import Path

import numpy as np
import pytest

from mpidl import Reader
from mpidl.cli.main import main
from mpidl.errors import ConfigError, DataError
from mpidl.importers.common.tiff import read_tiff
from mpidl.inference.source import is_pretrained
from mpidl.models.pretrained.hub import find_file, find_snapshot
from tests.support.raising import raises


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_edited(described):
    tifffile = pytest.importorskip("tifffile")
    pixels = np.random.default_rng(0).integers(0, 255, (16, 16, 4), np.uint8)
    description = f'{{"shape": {described}}}'
    tifffile.imwrite("a.tif", pixels, photometric="rgb", description=description, metadata=None)
    return pixels


@pytest.mark.parametrize("described", [[16, 16, 3], [16, 16], [20, 30, 4], [32, 32, 4]])
def test_a_stale_description_of_a_tiff_file_is_ignored(described):
    pixels = write_edited(described)
    assert np.array_equal(read_tiff(Path("a.tif")).channels_last(), pixels)


def test_a_tiff_file_that_lacks_described_pages_is_rejected():
    write_edited([5, 16, 16, 3])
    with raises(DataError, match="cannot be read"):
        read_tiff(Path("a.tif"))


@pytest.mark.parametrize("name", ["runs/typo", "trials/typo"])
def test_a_missing_run_is_no_name_on_the_hub(name, monkeypatch):
    monkeypatch.setattr("mpidl.models.pretrained.hub.load_extra", None)
    Path("trials/first").mkdir(parents=True)
    Path("trials/first/metrics.jsonl").touch()
    assert not is_pretrained(Path(name)) and is_pretrained(Path("owner/model"))
    assert find_file(name, "model.safetensors") == Path(name)
    with raises(ConfigError, match="no such run"):
        find_snapshot(name, list, ["config.json"])


def test_a_folder_of_runs_does_not_hide_a_cached_model_of_its_name(tmp_path, monkeypatch):
    monkeypatch.setattr(pytest.importorskip("huggingface_hub.constants"), "HF_HUB_CACHE", tmp_path)
    commit = "a" * 40
    cache = tmp_path / "models--owner--net"
    weights = cache / "snapshots" / commit / "model.safetensors"
    for path in (weights, cache / "refs/main", Path("owner/net-tuned/metrics.jsonl")):
        path.parent.mkdir(parents=True)
        path.write_text(commit)
    for name in ("owner/net", "owner/net@main"):
        assert find_file(name, weights.name) == weights


def test_the_advice_on_unnamed_and_constant_columns_works(capsys):
    rows = [f"{n},{n * 7 % 11}.5,USGS,{n % 5}.25" for n in range(40)]
    Path("a.csv").write_text("\n".join([",x,agency,y", *rows]))
    shard = ["shard", "a.csv", "--label", "y"]
    assert main([*shard, "--out", "first"]) == 0
    notes = " ".join("".join(capsys.readouterr()).split())
    assert "--read =number" in notes and "--read agency=drop" in notes
    assert main([*shard, "--out", "second", "--read", "=number", "--read", "agency=drop"]) == 0
    with Reader("second") as reader:
        assert reader.read([(3, 4)])["features"].tolist() == [[3, 10.5]]


@pytest.mark.parametrize("codes", [[3, 7, 20], [0.5, 1.5, 2.5], ["3", "7", "20"]])
def test_categories_in_a_typed_column_take_effect(codes, capsys):
    table = pytest.importorskip("pandas").DataFrame({"x": np.arange(90) / 7, "site": codes * 30})
    table.to_parquet("t.parquet")
    assert not main(
        ["shard", "t.parquet", "--label", "x", "--read", "site=category", "--out", "input"]
    )
    with Reader("input") as reader:
        assert set(reader.fields["features"].columns) == {f"site={code}" for code in codes}
    line = "shard t.parquet --label site --overwrite --out label --read site="
    assert not main(f"{line}category".split())
    if "--read site=class" in capsys.readouterr().err:
        assert not main(f"{line}class".split())
    with Reader("label") as reader:
        assert set(reader.read([(0, 90)])["label"]) == {0, 1, 2}


def write_speeds(name, unit, other="K"):
    rows = [f"{n * 7 % 11}.5 {n % 3}.5 {n % 5}.25" for n in range(40)]
    Path(name).write_text("\n".join(["speed unused y", f"({unit}) ({other}) (kW)", *rows]))


@pytest.mark.parametrize(("unit", "is_other"), [("rad/s", True), ("revolution/min", False)])
def test_a_line_with_other_units_stops_each_route(unit, is_other, capsys):
    def is_refused(line):
        status = main(line.split())
        err = " ".join(capsys.readouterr().err.split())
        assert "'unused' is in" not in err and bool(status) == (f"'speed' is in {unit!r}" in err)
        return bool(status)

    write_speeds("a.txt", "rpm")
    write_speeds("b.txt", unit)
    write_speeds("c.txt", unit, "C")
    Path("run.toml").write_text(
        'data.train = "a"\nmodel.name = "mlp"\noptim.lr = 1e-4\ntrain.global_batch = 20'
    )
    shard = "shard --feature speed --label y"
    trusting = "--set train.output=run --set data.validation=c --set data.trust_held_out=true"
    for line in (f"{shard} a.txt --out a", f"{shard} c.txt --out c", f"train run.toml {trusting}"):
        assert not is_refused(line)
    routes = [
        f"{shard} a.txt b.txt --out both",
        "shard c.txt --like a --out like",
        "train run.toml --set train.output=new --set data.validation=c",
        'train run.toml --set train.output=mixed --set data.train=["a","c"]',
        "predict run c.txt --out file.csv",
        "predict run c --out dataset.csv",
    ]
    assert [is_refused(line) for line in routes] == [is_other] * len(routes)


def test_a_second_header_is_one_error_whose_remedy_works(capsys):
    numbers = "1 2 3 4 5"
    rows = [" ".join(f"{n * k % 13}.5" for k in range(1, 6)) for n in range(60)]
    head = [numbers, "model zones mass z age", "1 60 2.0 0.02 1e9", "", numbers, "r t rho p y"]
    Path("a.txt").write_text("\n".join(head + rows))
    assert main(["look", "a.txt"])
    error = capsys.readouterr().err
    assert "several headers" in error and error.count("\n") <= 3
    assert not main(["shard", "a.txt", "--header-row", "6", "--label", "y", "--out", "data"])
    assert len(Reader("data")) == len(rows)


def test_the_remedy_for_a_fortran_exponent_keeps_the_number(capsys):
    rows = [f"{n * 7 % 11}.5E-01 {n}.25E+00" for n in range(40)]
    Path("a.txt").write_text("\n".join(["x y", *rows, "-1.25-105 2.5E+00"]))
    assert main(["shard", "a.txt", "--label", "y", "--out", "data"])
    command = re.search("sed .*'", capsys.readouterr().err)[0]
    subprocess.run(f"{command} a.txt > b.txt", shell=True, check=True)
    expected = [*(n * 7 % 11 / 10 + 0.05 for n in range(40)), -1.25e-105]
    assert np.loadtxt("b.txt", skiprows=1)[:, 0] == pytest.approx(expected, rel=1e-9, abs=0)


def test_a_tiny_flag_for_missing_values_is_named_and_accepted_as_an_option(capsys):
    rows = [f"{30 + n * 7 % 11}.5 {n}.25" for n in range(40)]
    Path("a.txt").write_text("\n".join(["salt y", *rows, "-9.990e-29 2.5"]))
    shard = ["shard", "a.txt", "--label", "y", "--overwrite", "--out", "data"]
    assert main(shard)
    advice = re.search(r"--missing-value \S+", " ".join(capsys.readouterr().err.split()))[0]
    for option in (advice, "--missing-value -9.990e-29"):
        assert not main([*shard, *option.split(), "--missing", "mean"])
        with Reader("data") as reader:
            assert reader.fields["features"].statistics.mean > 35
    assert not main([*shard, "--read", "salt=number"])


def test_a_complex_column_keeps_both_parts():
    pytest.importorskip("pandas")
    Path("a.bin").touch()
    Path("readers.py").write_text(
        "import numpy as np, pandas\n"
        "def read(path):\n"
        "    f = np.linspace(0, 1, 50)\n"
        "    return pandas.DataFrame({'f': f**2, 'impedance': np.exp(1j * f), 'y': np.sin(f)})\n"
    )
    assert not main(["shard", "a.bin", "--open", "readers.py:read", "--label", "y", "--out", "d"])
    with Reader("d") as reader:
        assert reader.fields["features"].columns == ("f", "impedance.real", "impedance.imag")
