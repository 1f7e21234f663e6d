"""Optional packages: everything else works without them; messages say how to install them."""

from __future__ import annotations

import shlex
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl.base.extras import EXTRAS, load_extra, pip_install
from mpidl.cli.main import main
from mpidl.errors import ConfigError, PlatformError
from tests.paths import ROOT

RUN = """
[data]
train = "{0}/data"
[model]
name = "mlp"
hidden = [8]
[train]
epochs = 1
global_batch = 20
output = "{0}/run"
"""


@pytest.fixture
def hide(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """hide(PACKAGE, ...): as if it was not installed."""

    def hide(*packages: str) -> None:
        for name in [name for name in sys.modules if name.partition(".")[0] in packages]:
            monkeypatch.delitem(sys.modules, name)
        for package in packages:
            monkeypatch.setitem(sys.modules, package, None)

    return hide


@pytest.mark.parametrize("package", EXTRAS)
def test_a_missing_package_is_named_with_its_remedy(package: str, hide: Any) -> None:
    hide(package)
    with pytest.raises(PlatformError, match=f"drawing needs {package}") as caught:
        load_extra(package, "drawing")
    assert caught.value.remedy == pip_install(EXTRAS[package])


def test_the_command_names_packages_wherever_mpidl_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a clone, beside a project of somebody else, as installed, and copied without metadata."""
    both = f"{shlex.quote(sys.executable)} -m pip install 'pillow>=10' 'fsspec[http]>=2024.6'"
    assert pip_install("images", "remote", "images") == both
    monkeypatch.setattr(
        "mpidl.base.extras.__file__", str(tmp_path / "mpidl" / "base" / "extras.py")
    )
    (tmp_path / "pyproject.toml").write_text(
        '[project]\nname = "other"\n[project.optional-dependencies]\nimages = ["x"]\n'
    )
    listed = ["numpy>=2", "pillow>=10; extra == 'images'", 'fsspec[http]>=2024.6; extra=="remote"']
    monkeypatch.setattr("importlib.metadata.requires", lambda name: listed)
    assert pip_install("images", "remote") == both
    monkeypatch.setattr("importlib.metadata.requires", lambda name: None)
    assert pip_install("zarr") == f"{shlex.quote(sys.executable)} -m pip install 'zarr'"


def test_each_optional_package_is_an_extra_and_no_dependency() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    names = {
        "PIL": "pillow",
        "google": "protobuf",
        "grpc": "grpcio",
        "jwt": "pyjwt",
        "dp_accounting": "dp-accounting",
        "huggingface_hub": "huggingface-hub",
        "python_calamine": "python-calamine",
    }
    for package, extra in EXTRAS.items():
        name = names.get(package, package)
        assert any(line.startswith(name) for line in project["optional-dependencies"][extra])
        assert not any(line.startswith(name) for line in project["dependencies"])
    sets = (*project["optional-dependencies"]["run"], *project["optional-dependencies"]["dev"])
    own = [line for line in sets if line.startswith("mpidl[")]
    dev = {extra for line in own for extra in line.removeprefix("mpidl[").rstrip("]").split(",")}
    # scripts/setup.sh installs PyTorch: the lock would take its libraries for GPUs too
    # It installs the trackers with the peers.
    unlocked = ("torch", "mlflow", "wandb", "transformers", "peft")
    locked = {package: extra for package, extra in EXTRAS.items() if package not in unlocked}
    assert set(locked.values()) <= dev
    lock = (ROOT / "requirements" / "dev.txt").read_text()
    assert all(f"\n{names.get(package, package).lower()}==" in lock for package in locked)


@pytest.mark.ci
@pytest.mark.usefixtures("curves")
def test_fit_is_silent_without_them(
    tmp_path: Path, hide: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    hide(*EXTRAS)
    monkeypatch.chdir(tmp_path)
    y = np.arange(60) % 3
    # A model that loses to its baseline would get a warning.
    run = mpidl.fit(np.eye(3)[y], y, epochs=3, optim={"lr": 0.03}, verbose=False)
    assert run.metrics["epoch"] == [1, 2, 3]
    assert capsys.readouterr() == ("", "")


def test_a_module_of_pytorch_without_pytorch(
    tmp_path: Path, hide: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide("torch")
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text("from torch import nn\n\nclass Net(nn.Linear):\n    pass\n")
    with pytest.raises(ConfigError, match="ModuleNotFoundError") as caught:
        mpidl.fit(np.eye(3), [0, 1, 2], model="net.py:Net", verbose=False)
    assert caught.value.remedy == pip_install("torch")


@pytest.mark.ci
@pytest.mark.usefixtures("curves")
def test_a_run_needs_no_optional_package(
    tmp_path: Path, hide: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    hide(*EXTRAS)
    y = np.arange(60) % 3
    np.savez(tmp_path / "a.npz", x=np.eye(3, dtype=np.float32)[y], y=y)
    (tmp_path / "run.toml").write_text(RUN.format(tmp_path))
    assert main(["shard", str(tmp_path / "a.npz"), "--out", str(tmp_path / "data")]) == 0
    assert main(["train", str(tmp_path / "run.toml")]) == 0
    err = capsys.readouterr().err
    assert pip_install("tensorboard") not in err and pip_install("plot") in err
    assert "curves:" not in err and "done after 1 epoch(s)" in err
    assert (tmp_path / "run" / "metrics.jsonl").read_text()
    out = str(tmp_path / "p.csv")
    assert main(["predict", str(tmp_path / "run"), str(tmp_path / "a.npz"), "--out", out]) == 0
    for command, extra in (
        (["export", str(tmp_path / "run"), str(tmp_path / "w.safetensors")], "weights"),
        (["export", str(tmp_path / "run"), str(tmp_path / "w.onnx")], "onnx"),
        (["plan", "--ranks", "2", "--plot", str(tmp_path / "p.png")], "plot"),
        (["shard", str(tmp_path / "data"), "--format=images", f"--out={tmp_path}/new"], "images"),
    ):
        assert main(command) == 1
        err = capsys.readouterr().err
        assert pip_install(extra) in err and "Traceback" not in err
    compare = ["compare", str(tmp_path / "run.toml"), "--strategies", "allreduce"]
    assert main([*compare, "--out", str(tmp_path / "compared")]) == 0
    assert pip_install("plot") in capsys.readouterr().err
    names = {path.name for path in (tmp_path / "compared").iterdir()}
    assert {"comparison.md", "comparison.json"} <= names and "comparison.png" not in names
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "a.npz",
        "compared",
        "data",
        "p.csv",
        "run",
        "run.toml",
    ]


def test_a_read_only_environment_gets_another_remedy(hide: Any, monkeypatch: Any) -> None:
    hide("onnx")
    monkeypatch.setattr(sys, "prefix", "/a/shared/environment")
    with pytest.raises(PlatformError) as raised:
        load_extra("onnx", "exporting")
    assert "read-only" in raised.value.remedy and pip_install("onnx") in raised.value.remedy
