"""Each export states the training range, or why it has none."""

import json
import re
import shutil
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

import mpidl
from mpidl import nn
from mpidl.assembly.fields import survey
from mpidl.comm.codec import pack
from mpidl.errors import DataError
from mpidl.inference.export.ranges import _widen
from mpidl.report.stored import RANGES
from mpidl.security.sealing import keys
from mpidl.storage import is_sealed, read_bytes
from tests.support.inference.exported import FORTRAN, WARNINGS, build
from tests.support.security.sites import cheap_passphrases, own_site, shared_site  # noqa: F401
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)
from tests.unit.serving.served import serve

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")

C_MAIN = """
#include <stdio.h>
#include "net.h"
int main(void) {
    for (int i = 0; i < NET_INPUTS; i++)
        printf("%d %.17g %.17g\\n", NET_HAS_TRAINING_RANGE, (double)net_training_min[i],
               (double)net_training_max[i]);
    return 0;
}
"""
FORTRAN_MAIN = """
use net_mod
implicit none
integer :: i
do i = 1, NET_INPUTS
  print "(i2, 2es27.17e3)", merge(1, 0, NET_HAS_TRAINING_RANGE), &
    net_training_min(i), net_training_max(i)
end do
end
"""
LIMIT, ROUNDED = "1483.25", "1490"


def read_constants(language="c"):
    """Return whether the range is known, and its (2, inputs) limits."""
    if language == "c":
        Path("main.c").write_text(C_MAIN)
        build(f"cc -std=c99 {WARNINGS} main.c net.c -o main -lm")
    else:
        Path("main.f90").write_text(FORTRAN_MAIN)
        build(f"{FORTRAN} net_mod.f90 main.f90 -o main")
    known, *limits = np.loadtxt(build("./main").splitlines(), ndmin=2).T
    return known.all(), np.array(limits)


def read_metadata(suffix):
    """Return the entry of an ONNX or safetensors file, which may be encrypted."""
    content = read_bytes(Path(f"net.{suffix}"))
    if suffix == "onnx":
        properties = pytest.importorskip("onnx").load_from_string(content).metadata_props
        return json.loads(next(p.value for p in properties if p.key == "training_range"))
    header = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])
    return json.loads(header["__metadata__"]["training_range"])


def export_all(source="run", options=""):
    """Return the text of the C and Fortran files and of both metadata entries."""
    pytest.importorskip("onnxruntime")
    pytest.importorskip("safetensors")
    for suffix in ("c", "onnx", "safetensors"):
        command(f"export {source} net.{suffix} --overwrite {options}")
    sources = [read_bytes(Path(name)).decode() for name in ("net.c", "net.h", "net_mod.f90")]
    return [*sources, *(json.dumps(read_metadata(suffix)) for suffix in ("onnx", "safetensors"))]


def shard_table(rng):
    t = rng.permutation(np.linspace(0.1, float(LIMIT), 32)).astype("f4")
    v = rng.normal([0, 1e-20], [1, 1e-21], (32, 2))
    twice = {name: np.concatenate([x, 2 * x]) for name, x in {"t": t, "v": v, "y": t}.items()}
    shard_arrays(twice, 32, "--feature t --feature v --label y")
    return np.array([[0.1, *v.min(0)], [float(LIMIT), *v.max(0)]])


def assert_rounded_outward(limits, exact):
    """Each limit is beyond its record by one step of float32, and by little more."""
    exact = np.array(exact, float)
    beyond = (limits - exact) * np.reshape([-1, 1], (2, *[1] * (exact.ndim - 1)))
    step = np.spacing(abs(exact).astype("f4")).astype(float)
    assert (beyond >= 0.5 * step).all()
    assert (beyond <= 2 * step + np.minimum(0.01 * np.ptp(exact, axis=0), 0.1 * abs(exact))).all()


def test_limits_are_rounded_outward(rng):
    lows = rng.normal(size=300) * 10.0 ** rng.integers(-40, 37, 300)
    highs = lows + abs(lows) * 10.0 ** rng.uniform(-9, 1, 300) * (rng.random(300) < 0.9)
    exact = np.c_[[lows, highs], [[0, -1, 0], [1, 0, 0]]]
    assert_rounded_outward(np.transpose([_widen(*pair) for pair in exact.T.tolist()]), exact)
    assert _widen(301.7, 2398.2) == (300, 2400)


def test_each_export_has_the_range_of_the_training_set(rng):
    expected = shard_table(rng)
    train(data={"feature": ["t", "v"], "log": ["t"]})
    assert all(LIMIT not in text and "all training rows" in text for text in export_all())
    known, limits = read_constants()
    assert known
    assert_rounded_outward(limits, expected)
    fields = {"t": limits[:, :1], "v": limits[:, 1:]}
    fields = {name: {"min": [*low], "max": [*high]} for name, (low, high) in fields.items()}
    for entry in map(read_metadata, ("onnx", "safetensors")):
        assert entry["fields"] == fields and not entry["sampled"]


@pytest.mark.ci
@pytest.mark.needs("compilers")
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_fortran_has_the_same_constants_for_many_inputs(dtype, rng):
    x = rng.normal(size=(12, 800)) * 10.0 ** rng.integers(-15, 15, 800)
    shard_arrays({"x": x, "y": x[:, 0]}, 8, "--label y")
    train(data={"feature": ["x"]})
    command(f"export run net.c --input-dtype {dtype}")
    for language in ("c", "fortran"):
        known, limits = read_constants(language)
        assert known
        assert_rounded_outward(limits, [x[:8].min(0), x[:8].max(0)])


def test_each_step_of_a_window_has_the_range_of_its_column(rng):
    rows = np.tile([[1.5, -7], [2, -9], [3, -8]], (20, 1))
    np.savetxt("a.csv", rows, "%.1f", ",", header="flow,rain", comments="")
    command("shard a.csv --label flow --frames 3 --ahead 1 --split 0.7,0.3 --out data")
    train(data={"validation": "data/test"})
    command("export run net.c")
    names = re.findall(r"NET_IN_(\w+)_\d =", Path("net.h").read_text())
    assert len(names) == 6
    expected = [{"FLOW": [1.5, 3], "RAIN": [-9, -7]}[name] for name in names]
    assert_rounded_outward(read_constants()[1], np.transpose(expected))


def test_a_grid_beside_a_parameter_has_no_range(rng):
    u, nu = rng.normal(size=(2, 24, 3, 2))
    shard_arrays({"u": u, "nu": nu[:, 0, 0], "y": u}, 16, "--feature u --feature nu --label y")
    train(data={"feature": ["u", "nu"]})
    command("export run net.c")
    known, limits = read_constants()
    assert not known and limits[1, :6].tolist() == [np.finfo(float).max] * 6
    assert_rounded_outward(limits[:, 6], [nu[:16, 0, 0].min(), nu[:16, 0, 0].max()])
    assert "unknown for grids" in Path("net.h").read_text()


def test_the_range_has_the_rows_that_a_sample_misses(rng, monkeypatch):
    monkeypatch.setattr(survey, "MAX_SAMPLES", 4)
    monkeypatch.setattr(survey, "SCAN_VALUES", 10)
    expected = shard_table(rng)
    train(data={"feature": ["t", "v"]})
    command("export run net.c")
    assert_rounded_outward(read_constants()[1], expected)


def test_resuming_a_finished_run_replaces_a_sampled_range(rng):
    shard_table(rng)
    train(data={"feature": ["t"]})
    measured = RANGES.read(Path("run"))
    RANGES.write(Path("run"), replace(measured, fields={"t": [(1, 2, 3)]}, tolerated=0.5))
    train(data={"feature": ["t"]}, resume=True)
    assert RANGES.read(Path("run")) == measured


def test_a_failed_scan_costs_only_the_range(rng, monkeypatch):
    def fail(*_):
        raise DataError("a shard is gone")

    shard_table(rng)
    monkeypatch.setattr("mpidl.train.history.scan_extents", fail)
    assert "a shard is gone" in train(data={"feature": ["t"]})[1]
    command("export run net.c")
    assert not read_constants()[0]


def test_a_stored_range_from_a_sample_is_named(rng, capsys):
    shard_table(rng)
    train(data={"feature": ["t"]})
    RANGES.write(Path("run"), replace(RANGES.read(Path("run")), tolerated=0.5))
    assert all("a sample of" in text for text in export_all())
    assert read_metadata("onnx")["sampled"]
    capsys.readouterr()
    mpidl.load("run").predict({"t": np.float32([1e9])})
    assert "a sample of" in capsys.readouterr().err


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_saved_model_has_no_range_even_inside_a_run(dtype, rng):
    shard_table(rng)
    train(data={"feature": ["v"]})
    model = nn.Model([nn.Dense(1)], (2,), mpidl.create_ops("numpy"))
    path = mpidl.save_model("run/checkpoints/own.h5", model, mpidl.Normalization(model, "v", "y"))
    assert all("range is unknown" in text for text in export_all(path))
    command(f"export {path} net.c --overwrite --input-dtype {dtype}")
    for language in ("c", "fortran")[: 1 + bool(shutil.which("gfortran"))]:
        known, (low, high) = read_constants(language)
        assert not known and set(high) == set(-low) == {float(np.finfo(dtype).max)}


def test_a_private_run_reveals_no_limit_even_if_a_file_has_them(rng):
    shard_table(rng)
    train(data={"feature": ["t"]})
    ranges = Path("run/ranges.bin").read_bytes()
    train(data={"feature": ["t"]}, privacy={"clip": 1.0, "noise": 1.0})
    Path("run/ranges.bin").write_bytes(ranges)
    texts = export_all(options="--public-names")
    assert all(ROUNDED not in text and "[privacy]" in text for text in texts)


def test_no_flipped_bit_changes_the_range(rng):
    shard_table(rng)
    train(data={"feature": ["t"]})
    path = Path("run/ranges.bin")
    content, expected = path.read_bytes(), RANGES.read(path.parent)
    for bit in range(8 * len(content)):
        flipped = bytearray(content)
        flipped[bit // 8] ^= 1 << bit % 8
        path.write_bytes(flipped)
        with suppress(DataError):
            assert RANGES.read(path.parent) in (expected, None)
    with pytest.raises(DataError, match="is damaged"):
        RANGES.read(path.parent)
    path.write_bytes(pack((1, expected)))  # without a checksum
    assert RANGES.read(path.parent) == expected is not None


@pytest.mark.ci
def test_only_an_encrypted_export_has_the_limits_of_encrypted_data(rng, own_site, request):
    keys.forget()
    request.addfinalizer(keys.forget)
    shard_table(rng)
    command("seal data/train --for ada")
    with mpidl.storage.Operation():
        train(data={"feature": ["t"]})
    assert all(ROUNDED in text for text in export_all()) and is_sealed("net.h")
    assert all(ROUNDED not in t and "encrypted" in t for t in export_all(options="--plaintext"))
    for path in (*Path("run/checkpoints").glob("*.h5"), Path("run/ranges.bin")):
        content = read_bytes(path)
        path.unlink()
        path.write_bytes(content)
    shutil.rmtree("data")
    assert all(ROUNDED not in text for text in export_all()) and not is_sealed("net.h")
    assert all(ROUNDED in text for text in export_all(options="--seal-for ada"))


@pytest.mark.ci
def test_the_server_publishes_no_limit(rng, context):
    shard_table(rng)
    train(data={"feature": ["t"]})

    async def test(served):
        status, metadata = await served.call("m")
        assert status == 200 and "input_columns" in str(metadata) and "1483" not in str(metadata)

    Path("models.toml").write_text(f'models.m.path = "{Path("run").absolute()}"')
    serve(Path("models.toml"), context, test)
