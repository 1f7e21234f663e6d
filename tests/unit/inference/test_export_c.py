"""`mpidl export RUN net.c`; test_surrogate_routes.py compares drawn models with PyTorch."""

import json
import platform
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.backend.contract.basic import ACTIVATIONS
from mpidl.cli.main import main
from mpidl.inference.chain import description
from mpidl.inference.export.c import exporter
from mpidl.inference.export.c.names import choose_prefix
from tests.support.inference.exported import (
    FORTRAN,
    WARNINGS,
    build,
    call_at_each_level,
    call_from_c,
)
from tests.support.inference.surrogates import NAMES, draw_surrogate, join
from tests.support.requirements import needs_torch
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
SANITIZE = "-fsanitize=address,undefined -fno-sanitize-recover=all"


def save(layers, shape=(3,), dtype="float32", inputs="x", targets="y"):
    model = nn.Model(layers, shape, mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(0)
    model.parameters.values += 0.01
    model.parameters.state += 0.3
    mpidl.save_model("model.h5", model, mpidl.Normalization(model, inputs, targets))
    return mpidl.load_model("model.h5", "numpy")


def refuse(capsys, options=""):
    assert main(f"export model.h5 net.c {options}".split()) == 1
    assert not Path("net.c").exists()
    return capsys.readouterr().err


def compare_with_loaded(seed, compiler, dtype="float64"):
    surrogate = draw_surrogate(seed)
    x = {name: values[:-1] for name, values in surrogate.cast(dtype).items()}
    command(f"export {surrogate.path} net.c --input-dtype {dtype}")
    results = call_from_c(join(x), compiler)
    for actual in results.predictions:
        surrogate.assert_close(actual, surrogate.loaded(x))
    shape = *results.jacobian.shape[:2], -1
    parts = [part.reshape(shape) for part in surrogate.loaded.jacobian(x).values()]
    surrogate.assert_close_jacobians(results.jacobian, np.float64(np.concatenate(parts, -1)))


@pytest.mark.parametrize("seed", range(7))
def test_each_kind_of_model_agrees_with_load_model(seed):
    compare_with_loaded(seed, "cc -std=c99", "float32" if seed in (2, 6) else "float64")


@pytest.mark.ci("0-clang -O2 -ffast-math", f"1-gcc {SANITIZE}")
@pytest.mark.slow
@pytest.mark.needs("compilers")
@pytest.mark.parametrize(
    "compiler",
    ["gcc -Ofast -march=native", "clang -O2 -ffast-math", f"gcc {SANITIZE}", "clang++ -x c++ -O2"],
)
@pytest.mark.parametrize("seed", range(7))
def test_fast_math_and_sanitizers(seed, compiler):
    compare_with_loaded(seed, compiler)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_every_layer(dtype, rng):
    layers = [nn.Permute(1, 0), nn.Flatten(), nn.Dense(75, bias=False), nn.BatchNorm(relu=True)]
    for name in ACTIVATIONS:
        layers += [nn.Affine(2.0, -0.3), nn.Dense(19, activation=name)]
    model = save([*layers, nn.Clip(-0.1, np.inf), nn.Dense(2)], (2, 3), dtype)
    command("export model.h5 net.c")
    x = rng.normal(size=(9, 2, 3))
    x[-1, 0, 0] = np.nan  # which this model does not impute
    results = call_from_c(x.reshape(9, 6))
    tolerance = 1000 * np.finfo(dtype).eps
    np.testing.assert_allclose(results.predictions[0], model(x), rtol=0, atol=tolerance)
    expected = model.jacobian(x[:-1]).reshape(8, 2, 6)
    np.testing.assert_allclose(results.jacobian[:-1], expected, rtol=0, atol=tolerance)


def test_each_instruction_level(rng):
    model = save([nn.Dense(75, activation="gelu"), nn.Dense(19, relu=True), nn.Dense(2)])
    command("export model.h5 net.c")
    x = rng.normal(size=(9, 3))
    for results in call_at_each_level(x):
        np.testing.assert_allclose(results.predictions[0], model(x), atol=1e-5)
        np.testing.assert_allclose(results.jacobian, model.jacobian(x), atol=1e-5)
    # A linker other than GCC's may add no library but the C library and libm.
    undefined = set(build("nm --undefined-only --format=just-symbols net.o").split())
    assert undefined <= {"exp", "memcpy", "memset", "__stack_chk_fail", "_GLOBAL_OFFSET_TABLE_"}


def test_a_failed_export_changes_no_file():
    save([nn.Dense(1)])
    command("export model.h5 net.c")
    before = {path: path.read_text() for path in Path().glob("net*")}
    save([nn.Dense(2)])
    Path("net_mod.f90.partial").mkdir()
    assert main(["export", "model.h5", "net.c", "--overwrite"])
    assert {path: path.read_text() for path in Path().glob("net*") if path.is_file()} == before


@pytest.mark.slow
def test_a_call_leaves_the_avx_registers_clean():
    if not {"avx2", "xgetbv1"} <= set(Path("/proc/cpuinfo").read_text().split()):
        pytest.skip("needs an x86-64 processor")
    save([nn.Dense(32, relu=True), nn.Dense(1)])
    command("export model.h5 net.c")
    Path("main.c").write_text(
        '#include "net.h"\n#include <stdio.h>\nint main(void) { double x[3] = {1}, y[1]; '
        "unsigned low, high; net_predict(1, x, y); "
        '__asm__ volatile("xgetbv" : "=a"(low), "=d"(high) : "c"(1)); printf("%u", low & 0x44); }\n'
    )
    build("cc -O1 main.c net.c -o main -lm")
    assert build("./main") == "0"


@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86-64 processor")
@pytest.mark.ci
def test_the_widest_instructions_are_chosen():
    save([nn.Dense(1)])
    command("export model.h5 net.c")
    Path("main.c").write_text(
        '#include "net.c"\n#include <stdio.h>\nint main(void) { printf("%d %d", '
        "WIDEST(run_layers) == run_layers_avx2, WIDEST(run_layers) == run_layers_avx512); }\n"
    )
    build("cc -O1 main.c -o main -lm")
    flags = set(Path("/proc/cpuinfo").read_text().split())
    expected = "0 1" if "avx512f" in flags else "1 0" if {"avx2", "fma"} <= flags else "0 0"
    assert build("./main") == expected
    if shutil.which("qemu-x86_64"):
        assert build("qemu-x86_64 -cpu max,-avx512f ./main") == "1 0"
    build("cc -O1 -DMPIDL_NO_DISPATCH -c net.c")
    assert "avx" not in build("nm net.o")


@pytest.mark.slow
@pytest.mark.needs("arm")
def test_on_arm(rng):
    model = save([nn.Dense(75, activation="gelu"), nn.Dense(2)])
    command("export model.h5 net.c")
    x = rng.normal(size=(9, 3))
    results = call_from_c(x, "aarch64-linux-gnu-gcc -O2 -static", "qemu-aarch64")
    np.testing.assert_allclose(results.predictions[0], model(x), atol=1e-5)
    np.testing.assert_allclose(results.jacobian, model.jacobian(x), atol=1e-5)


def test_a_chain_refuses_a_transform_that_it_does_not_know(rng, capsys, monkeypatch):
    shard_arrays({"x": rng.normal(size=(24, 3)), "y": rng.normal(size=24)}, 16)
    train(data={"robust": True})
    known = description.CHAIN_TRANSFORMS - {"data.robust"}
    monkeypatch.setattr(description, "CHAIN_TRANSFORMS", known)
    assert main(["export", "run", "net.c"]) == 1
    assert "it uses data.robust" in capsys.readouterr().err


def test_a_classifier_that_ends_in_a_log_softmax(rng):
    model = save([nn.Dense(4), nn.Softmax(log=True)]).model
    mpidl.save_model("model.h5", model, loss=nn.CrossEntropy(model.ops))
    command("export model.h5 net.c")
    x = rng.normal(size=(2, 3))
    np.testing.assert_allclose(call_from_c(x).predictions[0], np.exp(model.forward(x)[0]), 1e-5)


def read_header(path="net.h"):
    """Return the identifier, the index and the name of each input and output."""
    rows = re.findall(r"(\w+) = (\d+), /\* (.*) \*/", Path(path).read_text())
    return [(word, int(n), json.JSONDecoder().raw_decode(text)[0]) for word, n, text in rows]


@pytest.mark.ci
@pytest.mark.needs("compilers")
def test_any_names_stay_text_and_two_models_link():
    names = [*NAMES, "w" * 81, "t at 1", "a\nb", "\u202e", "/*/", "&", "???/"]
    save([nn.Dense(1)], (len(names),), inputs=dict.fromkeys(names))
    stems = "2d-net.v1", "λ" + "n" * 70
    for stem in stems:
        command(f"export model.h5 {stem}.c")
        assert [row[1:] for row in read_header(f"{stem}.h")] == [*enumerate(names), (0, "y")]
        build(f"{FORTRAN} -cpp -c {stem}_mod.f90")
    includes = "".join(f'#include "{stem}.h"\n' for stem in stems)
    Path("main.c").write_text(includes + "int main(void) { return NET_2D_NET_V1_IN_T_AT_0; }\n")
    build(f"cc -std=c99 {WARNINGS} main.c {stems[0]}.c {stems[1]}.c -lm")
    symbols = build("nm a.out")
    assert "alloc" not in symbols and symbols.count("_predict\n") == 2


def test_prefixes():
    assert [choose_prefix(stem) for stem in ("my-Net", "3", "_")] == ["my_Net", "net_3", "net"]
    assert len({choose_prefix(stem) for stem in ("λ", "μ", "n" * 40, "n" * 41)}) == 4


def test_the_header_has_the_order_of_joined_targets_and_the_units(rng):
    xarray = pytest.importorskip("xarray")
    fields = {"T": (0, "*/K"), "t": (0, "s"), "u": (100, "m/s"), "v": (-100, "m/s")}
    dims = "sample", "y", "x"
    variables = {
        k: (dims, rng.normal(m, 1, (16, 2, 2)), {"units": u}) for k, (m, u) in fields.items()
    }
    xarray.Dataset(variables).to_netcdf("a.nc")
    command("shard a.nc --feature T --feature t --label u --label v --dim sample --out data/train")
    train(data={"feature": ["T", "t"], "label": ["u", "v"], "validation": "data/train"})
    command("export run net.c")
    outputs = call_from_c(np.zeros((1, 8))).predictions[0][0]
    assert [name[0] for _, _, name in read_header()[8:]] == ["uv"[int(y < 0)] for y in outputs]
    assert 'NET_OUT_V_0_1 = 4 ! "v[0,1]" in "m/s"' in Path("net_mod.f90").read_text()


@pytest.mark.parametrize("name", ["net.h", "net_mod.f90"])
def test_no_file_is_overwritten_unasked(name, capsys):
    save([nn.Dense(1)])
    Path(name).write_text("mine")
    assert name in refuse(capsys) and Path(name).read_text() == "mine"


@pytest.mark.parametrize(
    ("layers", "shape", "cause"),
    [
        (lambda: [nn.Residual(nn.LSTM(3, sequences=True))], (5, 3), "(LSTM)"),
        (lambda: [nn.Dense(1500)], (1500,), "2,000,000"),
        (lambda: [nn.Dense(1)], (25_000,), "1,024 KiB"),
    ],
)
def test_other_models_are_sent_to_onnx(layers, shape, cause, capsys):
    save(layers(), shape)
    message = refuse(capsys)
    assert cause in message and "ONNX" in message


def test_invalid_options(capsys):
    save([nn.Dense(1)])
    assert "uint8" in refuse(capsys, "--input-dtype uint8")
    assert "names" in refuse(capsys, "--names module")


@pytest.mark.parametrize(("new", "message"), [("1.002 * center[i]", "differs"), ("!", "build")])
def test_a_wrong_file_is_not_written_even_if_an_offset_hides_it(new, message, capsys, monkeypatch):
    save([nn.Dense(1)], inputs={"x": ([1, 0, 0], 1)}, targets={"y": (1e9, 1)})
    write = exporter.write_sources

    def write_wrongly(*arguments):
        sources = write(*arguments)
        return sources._replace(c=sources.c.replace("center[i]", new))

    monkeypatch.setattr(exporter, "write_sources", write_wrongly)
    assert message in refuse(capsys)


def test_without_a_working_compiler_the_export_warns(capsys, monkeypatch):
    save([nn.Dense(1)])
    monkeypatch.setenv("CC", shutil.which("false"))
    monkeypatch.setenv("PATH", "")
    command("export model.h5 net.c")
    assert "not verified" in capsys.readouterr().err and Path("net.c").exists()


@pytest.mark.slow
@pytest.mark.needs("compilers")
@pytest.mark.parametrize(
    "flags", ["gcc -O0", "gcc -Og", "gcc -O2", "gcc -O3 -march=native", "clang -O0", "clang -O3"]
)
@pytest.mark.parametrize(("inputs", "units"), [(3, 8), (3700, 8), (3, 11_000)])
def test_the_stack_of_the_header_suffices(inputs, units, flags):
    save([nn.Dense(units, activation="gelu"), nn.Dense(2)], (inputs,))
    command("export model.h5 net.c")
    build(f"{flags} -fstack-usage -c net.c")
    frames = [line.split("\t") for line in Path("net.su").read_text().splitlines()]
    entries = [int(size) for name, size, _ in frames if re.search("net_|differentiate", name)]
    deepest = sum(int(size) for _, size, _ in frames) - sum(entries) + max(entries)
    assert deepest < 1024 * int(re.search(r"(\d+) KiB", Path("net.h").read_text())[1])


TWO_INPUTS = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = torch.nn.Linear(3, 5), torch.nn.Linear(5, 1)

    def forward(self, a, b):
        return self.last(torch.{}(self.first(torch.cat([b, a], 1)))){}
"""


@needs_torch
@pytest.mark.slow
@pytest.mark.parametrize("kernels", ["pytorch", "mpidl"])
def test_a_module_with_two_inputs(kernels, rng):
    x = rng.normal(5, 2, (24, 3)).astype("f4")
    fields = {"a": x[:, :2], "b": x[:, 2]}
    shard_arrays(fields | {"y": x[:, 0] ** 2}, 16, "--feature a --feature b --label y")
    Path("net.py").write_text(TWO_INPUTS.format("tanh", "[:, 0]" if kernels == "pytorch" else ""))
    train(model={"name": "net.py:Net", "kernels": kernels})
    command("export run net.c --input-dtype float32")
    expected = mpidl.load_model("run")(fields)
    np.testing.assert_allclose(call_from_c(x).predictions[0][:, 0], expected, atol=1e-4)
