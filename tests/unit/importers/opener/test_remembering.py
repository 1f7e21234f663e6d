"""A model remembers the function of --open, and runs it only with consent."""

import base64
import json
import re
import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest

import mpidl
from mpidl.data.schema.manifest import load_manifest
from mpidl.inference.inputs.entrance import without_opener_code
from mpidl.inference.predict import Predictor
from mpidl.storage import is_sealed, read_bytes
from tests.support.commands import configure
from tests.support.data.opened import read_all
from tests.support.security.keys import keys as keys

xarray = pytest.importorskip("xarray")
READERS = """
import numpy as np, xarray, factors
open("executed", "w").close()

def columns(path, shift=0):
    open("called", "a").write(path.name)
    u = np.fromfile(path).reshape(2, 3, 4, 5) * factors.SCALE + shift
    axes = ("time", "level", "y", "x")
    coordinates = {"time": np.array([0, 90], "M8[m]"), "y": [1, 2.5, 4, 8], "case": path.stem}
    grid = xarray.Dataset({"u": (axes, u), "v": (axes, u * u)}, coordinates)
    return grid.stack(column=("time", "y", "x"))

def table(path, shift=0):
    return columns(path, shift).isel(level=0).to_dataframe()[["u", "v"]].reset_index(drop=True)
"""
OPTIONS = "--open readers.py:columns --arg shift=1"
NEW = np.random.default_rng(1).random((2, 3, 4, 5))


def prepare(shell, options=OPTIONS):
    Path("readers.py").write_text(f"{READERS}# {Path.cwd()}")
    Path("factors.py").write_text("SCALE = 2")
    np.random.default_rng(0).random(120).tofile("a.bin")
    NEW.tofile("new.bin")
    shell(f"shard a.bin {options} --label v --out data")
    Path("called").unlink()
    configure(Path.cwd(), options="hidden = [8]")


def check_prediction(shell, options="", scale=2, shift=1):
    messages = shell(f"predict run new.bin --out p.nc --overwrite {options}")
    grid = xarray.load_dataset("p.nc").set_index(sample=["time", "y", "x"]).unstack()
    expected = mpidl.load("run").predict(np.moveaxis(NEW, 1, -1).reshape(-1, 3) * scale + shift)
    actual = grid.value.transpose("time", "y", "x", ...).values
    np.testing.assert_allclose(actual.reshape(-1, 3), expected, rtol=1e-5)
    assert (
        grid.time[1] == np.datetime64(90, "m") and grid.y[1] == 2.5 and (grid.case == "new").all()
    )
    return messages


def test_new_files_pass_through_the_stored_copy(shell, context):
    prepare(shell)
    shell("train run.toml")
    assert "warning" not in check_prediction(shell)
    assert Path("called").read_text() == "new.bin"
    check_prediction(shell, "--arg shift=0.5", shift=0.5)
    Path("factors.py").write_text("SCALE = 3")
    assert "has changed" in check_prediction(shell)
    check_prediction(shell, "--open readers.py:columns", scale=3)
    Path("readers.py").unlink()
    Path("factors.py").unlink()
    check_prediction(shell)
    np.testing.assert_allclose(
        mpidl.load("run").predict("new.bin"), xarray.load_dataset("p.nc").value
    )
    shell("evaluate run new.bin")
    Path("called").unlink()
    shell("quantize run --data new.bin --out small.h5")
    assert Path("called").read_text() == "new.bin"
    shell("shard a.bin --like data --out again")
    np.testing.assert_equal(read_all("again"), read_all("data"))
    assert "no known format" in shell("predict run new.bin --out q.nc --open none", fails=True)
    assert "expects the result of readers.py:columns" in shell("export run net.safetensors")
    spec = Predictor(Path("run"), context).spec
    assert b"shift" not in msgspec.msgpack.encode(without_opener_code(spec))


def test_only_naming_the_function_gives_consent(shell, monkeypatch):
    prepare(shell)
    shutil.rmtree("config")
    Path("executed").unlink()
    shell("train run.toml")
    shell("predict run data --out stored.csv --ids source")
    assert "1970-01-01T01:30:00" in Path("stored.csv").read_text()
    shell("evaluate run data --open readers.py:columns")
    monkeypatch.setenv("MPIDL_CODE", "readers.py")
    assert OPTIONS in shell("predict run new.bin --out p.nc", fails=True)
    assert OPTIONS in shell("shard new.bin --like data --out more", fails=True)
    assert not Path("executed").exists() and not Path("called").exists()
    Path("factors.py").unlink()
    assert "'shift' = '1'" in Path("run/code/open/arguments.txt").read_text()
    check_prediction(shell, "--open run/code/open/readers.py:columns")
    check_prediction(shell)


@pytest.mark.parametrize(
    "change",
    [
        {"arguments": {"shift": "2"}},
        {"name": "readers.py:table"},
        {"imports": {"factors.py": base64.b64encode(b"SCALE = 4").decode()}},
    ],
)
def test_consent_covers_the_code_and_its_arguments(shell, change):
    prepare(shell)
    manifest = json.loads(Path("data/manifest.json").read_text())
    manifest["plan"]["opener"] |= change
    Path("data/manifest.json").write_text(json.dumps(manifest))
    Path("data/manifest.sha256").unlink()
    assert "not approved" in shell("shard new.bin --like data --out more", fails=True)


def test_encryption_covers_the_function_and_the_spool(shell, keys, monkeypatch):
    monkeypatch.setattr("mpidl.importers.opener.spool.remove_tree", lambda _: None)
    prepare(shell, f"{OPTIONS} --seal-for alice")
    shell("train run.toml")
    shell("predict run new.bin --out p.nc")
    assert len(list(Path().glob("*.partial/rank-0.bin"))) == 2
    source = Path("readers.py").read_bytes()
    for file in filter(Path.is_file, Path().glob("*/**/*")):
        for secret in (b"shift", b"column", b"SCALE", base64.b64encode(source)[:40]):
            assert secret not in file.read_bytes(), file
    copy = Path("run/code/open/readers.py")
    assert is_sealed(copy) and read_bytes(copy) == source
    assert "is encrypted" in shell("predict run p.nc --out q.nc", fails=True)
    command = "predict run new.bin --out q.nc --open"
    refusal = shell(f"{command} {copy}:columns", fails=True).replace("FOLDER", "review")
    unseal, name = re.search(r"run mpidl (.*), review the .* name (\S+)", refusal).groups()
    shell(unseal)
    shell(f"{command} {name}")


@pytest.mark.ci
def test_a_table_of_an_installed_function_is_joined(shell):
    Path("a.txt").write_text("u;v\n" + "".join(f"{n}.5;{n}.25\n" for n in range(40)))
    shell("shard a.txt --open pandas:read_csv --arg sep=; --label v --out data")
    assert not load_manifest(Path("data")).plan.opener.source
    shell(f"train {configure(Path.cwd())}")
    shell("predict run a.txt --join --out p.csv")
    assert Path("p.csv").read_text().startswith("u,v,v_predicted\n0.5,0.25,")


MODULE = """
import torch
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
    def predict_step(self, batch):
        return batch["u" if "u" in batch else "features"][:, 0]
    def training_step(self, batch):
        return (self.predict_step(batch) * self.weight).mean()
"""


@pytest.mark.ci
@pytest.mark.parametrize("function", ["columns", "table"])
def test_a_custom_step_gets_the_results(shell, function):
    pytest.importorskip("torch")
    prepare(shell, f"--open readers.py:{function}")
    Path("net.py").write_text(MODULE)
    shell(f"train {configure(Path.cwd(), 'net.py:Net', '')}")
    shell("predict run new.bin --out p.npz")
    np.testing.assert_allclose(np.load("p.npz")["value"], 2 * NEW[:, 0].ravel(), rtol=1e-6)


def test_a_credential_is_used_but_never_stored(shell):
    Path("readers.py").write_text(
        "import numpy as np\n"
        "def read(path, api_key, key):\n"
        "    assert api_key[::-1] == 'terces-pot'\n"
        "    return {key: np.arange(40.0), 'y': np.arange(40) / 3}\n"
    )
    Path("a.bin").touch()
    secret = "--arg api_key=top-secret"
    messages = shell(
        f"shard a.bin --open readers.py:read {secret} --arg key=x --label y --out data"
    )
    configure(Path.cwd(), options="hidden = [8]")
    messages += shell("train run.toml")
    assert "--arg api_key=VALUE" in shell("predict run a.bin --out p.csv", fails=True)
    messages += shell(f"predict run a.bin --out p.csv {secret}")
    stored = [path.read_bytes() for path in Path().rglob("*") if path.is_file()]
    assert not any(b"top-secret" in content for content in [*stored, messages.encode()])
