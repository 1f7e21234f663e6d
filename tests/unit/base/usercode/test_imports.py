"""Files that a model imports are checked, saved with the run, and loaded in isolation."""

import hashlib
import importlib
import shutil
import sys
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.base.usercode import allowed
from mpidl.base.usercode import execution as isolation
from mpidl.base.usercode.allowed import find_code, guarded, offer_copies
from mpidl.base.usercode.copies import write_copies
from mpidl.config import ModelConfig
from mpidl.errors import ConfigError, SecurityError
from mpidl.options import Place
from tests.support.raising import raises

NET = """
import importlib

import blocks
from parts import EAGER


def net():
    import parts.lazy
    from spaced.inner import VALUE

    computed = importlib.import_module(f"parts.{'computed'}")
    return [blocks.VALUE, EAGER, parts.lazy.VALUE, VALUE, computed.VALUE]


if __name__ == "__main__":
    import script
"""
IMPORTED = ("blocks", "parts/eager", "parts/lazy", "spaced/inner", "parts/computed")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("MPIDL_CODE", raising=False)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if "pytest-" not in entry])
    monkeypatch.setattr(allowed, "_copy_folders", {})


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def write_project(folder, value):
    write({f"{folder}/{name}.py": f"VALUE = {value}\n" for name in (*IMPORTED, "script")})
    package = "from .eager import VALUE as EAGER\n"
    write({f"{folder}/net.py": NET, f"{folder}/parts/__init__.py": package})


def name(source="a/net.py:net", sha256=""):
    return find_code(source, sha256, "model.name")


def saved_run():
    write_project("a", 1)
    code = name()
    write_copies(code, Path("code"))
    offer_copies(Path("code"))
    return code.sha256


def test_projects_with_the_same_file_names_stay_apart_and_ignore_later_edits():
    write_project("a", 1)
    write_project("b", 2)
    first, second = name().load(), name("b/net.py:net").load()
    write_project("a", 3)
    assert (first(), second()) == ([1] * 5, [2] * 5)
    assert "blocks" not in sys.modules
    assert {file.module for file in name().imports} == {
        "parts",
        *(module.replace("/", ".") for module in IMPORTED),
    }


def test_a_run_uses_its_copies_after_the_imports_are_edited_or_deleted():
    sha256 = saved_run()
    write_project("a", 2)
    assert name(sha256=sha256).load()() == [1] * 5
    shutil.rmtree("a")
    assert name(sha256=sha256).load()() == [1] * 5


def test_an_altered_copy_of_an_import_is_rejected():
    sha256 = saved_run()
    write_project("a", 2)
    next(Path("code").rglob("lazy.py")).write_text("VALUE = 9\n")
    with raises(ConfigError, file="a/net.py"):
        name(sha256=sha256)


def test_copies_of_imports_need_their_own_consent(monkeypatch):
    sha256 = saved_run()
    write_project("a", 2)
    monkeypatch.setenv("XDG_CONFIG_HOME", "another-account")
    for listed in ("", "code/net.py"):
        monkeypatch.setenv("MPIDL_CODE", listed)
        with pytest.raises(ConfigError):
            name(sha256=sha256)
    monkeypatch.setenv("MPIDL_CODE", "code")
    assert name(sha256=sha256).load()() == [1] * 5


def test_consent_does_not_extend_to_the_checksum_of_the_named_file_alone():
    saved_run()
    with pytest.raises(ConfigError):
        name(sha256=hashlib.sha256(NET.encode()).hexdigest())


def test_the_guard_sees_imports_and_their_copies():
    def guard(path):
        if path.name == "lazy.py":
            raise SecurityError("is not signed", file=path)
        return nullcontext()

    sha256 = saved_run()
    for value, checksum in ((1, ""), (1, sha256), (2, sha256)):
        write_project("a", value)
        with guarded(guard), pytest.raises(SecurityError):
            name(sha256=checksum)


def test_a_run_of_an_earlier_release_loads_and_resumes():
    write_project("a", 4)
    former = hashlib.sha256(NET.encode()).hexdigest()
    write({f"config/mpidl/code/{former}.net": str(Path("a/net.py").absolute())})
    code = name(sha256=former)
    assert code.sha256 == former and code.load()() == [4] * 5
    config = ModelConfig.read({"name": "a/net.py:net"}, Place(("model",)))
    config.check_same({"code": former}, "run")
    write_project("a", 5)
    with raises(ConfigError, setting="model.name"):
        config.check_same({"code": name().sha256}, "run")


def test_a_module_of_a_package_may_be_imported_by_its_own_imports(monkeypatch):
    monkeypatch.syspath_prepend(Path.cwd())
    files = {
        "__init__": "from . import net\n",
        "net": "from cyclic import other\n\n\ndef net():\n    return other.back(), __file__\n",
        "other": "def back():\n    from .net import net\n\n    return net\n",
    }
    write({f"cyclic/{module}.py": text for module, text in files.items()})
    net = name("cyclic.net:net").load()
    assert net() == (net, str(Path("cyclic/net.py").absolute()))


def test_a_module_that_the_program_has_imported_is_shared_unless_it_was_edited(monkeypatch):
    monkeypatch.syspath_prepend(Path.cwd())
    write({"widths.py": "WIDTH = 1\n", "net.py": "import widths\nnet = lambda: widths.WIDTH\n"})
    monkeypatch.setitem(sys.modules, "widths", importlib.import_module("widths"))
    sys.modules["widths"].WIDTH = 2
    monkeypatch.setattr(isolation, "_process_start", lambda: float("inf"))
    assert name("net.py:net").load()() == 2
    write({"widths.py": "WIDTH = 3\n"})
    monkeypatch.setattr(isolation, "_process_start", lambda: 0.0)
    assert name("net.py:net").load()() == 3


def test_an_import_from_a_folder_that_the_file_adds_is_reported(capsys):
    adds = f"import sys\nsys.path.append({str(Path('lib').absolute())!r})\n"
    write({"lib/afar.py": "", "net.py": f"{adds}import afar\nnet = list\n"})
    name("net.py:net").load()
    assert "afar.py" in capsys.readouterr().err


def test_an_error_in_an_import_names_its_line():
    write({"net.py": "import broken\n", "broken.py": "\n1 / 0\n"})
    with pytest.raises(ConfigError, match=r"broken\.py, line 2"):
        name("net.py:net").load()


@pytest.mark.ci
def test_a_saved_run_predicts_with_the_imports_that_it_was_trained_with(context):
    net = "def net(input_shape, outputs):\n    return [b.Dense(4), b.Layer(), b.Dense(outputs)]\n"
    blocks = "from mpidl.nn import Dense, {} as Layer\n"
    write({"net.py": f"import blocks as b\n{net}", "blocks.py": blocks.format("ReLU")})
    x = np.random.default_rng(0).normal(size=(40, 3)).astype("f4")
    run = mpidl.fit(x, x[:, 0] > 0, model="net.py:net", epochs=1, output="run", verbose=False)
    expected, kept = run.predict_proba(x), run.save("kept")
    shutil.rmtree("run")
    write({"blocks.py": blocks.format("Softmax")})
    np.testing.assert_array_equal(mpidl.load(kept).predict_proba(x), expected)
