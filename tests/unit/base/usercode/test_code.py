"""Code that settings name: found, compared with its checksum, never run by a checkpoint alone."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from mpidl.base.usercode.allowed import agreed, guarded
from mpidl.config import build_config
from mpidl.config.sections import ModelConfig
from mpidl.errors import ConfigError, SecurityError
from mpidl.models import build_layers
from mpidl.options import Place
from tests.support.raising import raises

NET = """
from mpidl.nn import Dense, Flatten, ReLU


def net(input_shape, outputs, *, hidden: int = 8, deep: bool = False):
    open("ran", "a").write("x")
    return [Flatten(), Dense(hidden), ReLU(), *([Dense(hidden)] if deep else []), Dense(outputs)]
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("MPIDL_CODE", raising=False)
    Path("net.py").write_text(NET)
    return tmp_path


def read(**tree: Any) -> ModelConfig:
    return ModelConfig.read({"name": "net.py:net"} | tree, Place(("model",)))


def kinds(config: ModelConfig) -> list[str]:
    options = config.options.to_tree()
    return [layer.kind for layer in build_layers(config.name, (4, 4, 1), 3, options)]


def test_a_function_that_returns_layers_is_a_model_with_its_arguments_as_options() -> None:
    assert kinds(read()) == ["flatten", "dense", "relu", "dense"]
    config = read(deep=True, hidden=4)
    assert kinds(config).count("dense") == 3
    assert config.to_tree()["hidden"] == 4 and len(config.to_tree()["code"]) == 64


@pytest.mark.parametrize(
    ("tree", "message"),
    [
        ({"hiden": 4}, r"'model.hidden'\?"),
        ({"hidden": "many"}, "model.hidden.*'many'"),
        ({"name": "net.py:nets"}, r"'net.py:net'\?"),
        ({"name": "net.py"}, '"net.py:Net"'),
        ({"name": "nets.py:net"}, "file 'nets.py'"),
        ({"name": "no.such.module:net"}, "module 'no.such.module'"),
    ],
)
def test_slips_are_answered(tree: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(**tree)


def test_an_error_of_the_file_is_told_with_its_line() -> None:
    Path("net.py").write_text("import math\n\nmath.cube(3)\n")
    with pytest.raises(ConfigError, match=r"AttributeError: .*cube.* \(net.py, line 3\)"):
        read()


@pytest.mark.parametrize(
    ("statement", "packages", "module"),
    [
        ("from .blocks import WIDTH", ["flows", "flows/nets"], "flows.nets.unet"),
        ("import helper; from .blocks import WIDTH", ["flows/nets"], "nets.unet"),
        ("import helper; from . import blocks", [], "nets.unet"),
        ("from ..nets.blocks import WIDTH", [], "flows.nets.unet"),
        ("from flows.nets.blocks import WIDTH", ["flows"], None),
    ],
)
def test_the_remedy_for_a_file_in_a_package_works(folder, monkeypatch, statement, packages, module):
    monkeypatch.setattr(sys, "path", list(sys.path))
    file = Path("my src/flows/nets/unet.py")
    file.parent.mkdir(parents=True)
    file.write_text(statement + NET)
    file.with_name("blocks.py").write_text("WIDTH = 4")
    Path("helper.py").touch()
    for package in packages:
        Path("my src", package, "__init__.py").touch()
    with pytest.raises(ConfigError) as caught:
        kinds(read(name=f"{file}:net"))
    remedy = caught.value.remedy
    assert re.findall(r"write (\S+) in place of", remedy) == ([module] if module else [])
    (root,) = shlex.split(re.search(r"export PYTHONPATH=(.*?)\$", remedy)[1])
    monkeypatch.setenv("PYTHONPATH", root)
    monkeypatch.syspath_prepend(root)
    assert "dense" in kinds(read(name=f"{module or file}:net"))


def test_a_missing_library_is_not_blamed_on_the_file() -> None:
    Path("net.py").write_text("import absent_library")
    with pytest.raises(ConfigError) as caught:
        read()
    assert "install" in caught.value.remedy and "absent_library" in caught.value.remedy


def test_a_checkpoint_alone_runs_nothing(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tree = read().to_tree()
    assert kinds(read(**tree))  # the user has named it before
    monkeypatch.setenv("XDG_CONFIG_HOME", str(folder / "somebody"))
    Path("ran").unlink()
    with pytest.raises(ConfigError, match=r"MPIDL_CODE=net\.py"):
        read(**tree)
    with agreed():
        read(**tree)
    monkeypatch.setenv("MPIDL_CODE", "net.py")
    read(**tree)
    assert not Path("ran").exists()


@pytest.mark.ci
def test_changed_or_missing_code_is_refused_and_a_copy_can_be_given(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tree = read().to_tree()
    Path("net.py").rename("copy.py")
    with raises(ConfigError, file="net.py", setting="model.name") as caught:
        read(**tree)
    assert "MPIDL_CODE=" in caught.value.remedy
    Path("net.py").write_text(NET + "\n# changed\n")
    with pytest.raises(ConfigError, match=r"\bchanged\b"):
        read(**tree)
    monkeypatch.setenv("MPIDL_CODE", "copy.py")
    assert kinds(read(**tree)) == ["flatten", "dense", "relu", "dense"]


def test_a_guard_sees_each_file_before_it_is_read() -> None:
    def refuse(path: Path) -> Any:
        raise SecurityError("is not signed", where=str(path))

    with guarded(refuse), pytest.raises(SecurityError, match=r"net\.py"):
        read()


def test_code_has_to_be_signed_where_signatures_are_required() -> None:
    pytest.importorskip("cryptography")
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    from mpidl.security.signing.files import sign
    from mpidl.security.signing.signer import load_signer

    key = ec.generate_private_key(ec.SECP256R1())
    encoding, private = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    Path("key.pem").touch(0o600)
    Path("key.pem").write_bytes(key.private_bytes(encoding, private, serialization.NoEncryption()))
    public = serialization.PublicFormat.SubjectPublicKeyInfo
    Path("public.pem").write_bytes(key.public_key().public_bytes(encoding, public))
    tree = {
        "data": {"train": "data"},
        "model": {"name": "net.py:net"},
        "security": {"require_signatures": True, "trusted": ["public.pem"]},
    }
    with pytest.raises(SecurityError, match=r"net\.py"):
        build_config(tree, "run.toml")
    sign(Path("net.py"), load_signer("key.pem"), None)
    assert build_config(tree, "run.toml").model.code
    Path("net.py").write_text(NET + "# changed\n")
    with pytest.raises(SecurityError, match=r"net\.py"):
        build_config(tree, "run.toml")
