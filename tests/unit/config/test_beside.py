"""Relative paths of a configuration that is read from another folder than its own."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.config import Config, load_config
from mpidl.config.load import check_inputs
from mpidl.errors import ConfigError

pytestmark = pytest.mark.ci

NET = """
from mpidl.nn import Dense


def net(input_shape, outputs):
    return [Dense(outputs)]
"""
RUN = """
[data]
train = ["parts/a", "b"]
test = "test"
[model]
name = "net.py:net"
weights = "old.h5"
[task]
distill = "runs/teacher"
[security]
trusted = ["site", "lab.pem"]
[train]
output = "out"
"""


@pytest.fixture(autouse=True)
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of the configuration; tests stand in the one above."""
    folder = tmp_path / "lab"
    for name in ("parts/a", "b", "test", "runs/teacher", "out"):
        (folder / name).mkdir(parents=True)
    for name, text in {"net.py": NET, "old.h5": "", "lab.pem": "", "run.toml": RUN}.items():
        (folder / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return folder


def inputs(config: Config) -> list[str]:
    """All that the configuration reads."""
    data, model = config.data, config.model
    trusted = config.security.trusted[1]
    teacher = config.task.distill.run
    return [*data.folders, str(data.test), model.name, str(model.weights), teacher, trusted]


NAMES = ["parts/a", "b", "test", "net.py:net", "old.h5", "runs/teacher", "lab.pem"]


def test_inputs_are_found_beside_the_configuration_and_one_line_says_so(lab: Path) -> None:
    notes: list[str] = []
    found = load_config("lab/run.toml", note=notes.append)
    assert inputs(found) == [f"{lab}/{name}" for name in NAMES]
    assert found.train.output == "out" and found.security.trusted[0] == "site"
    (note,) = notes
    assert "data.train" in note and "model.name" in note and str(lab) in note and "\n" not in note


def test_what_exists_in_the_working_directory_wins(lab: Path) -> None:
    Path("b").mkdir()
    Path("net.py").write_text(NET)
    found = load_config("lab/run.toml")
    assert found.data.folders == (f"{lab}/parts/a", "b") and found.model.name == "net.py:net"


@pytest.mark.core
def test_nothing_changes_in_the_folder_of_the_configuration(
    lab: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(lab)
    notes: list[str] = []
    assert inputs(load_config("run.toml", note=notes.append)) == NAMES and not notes


@pytest.mark.core
def test_code_that_is_in_neither_folder_is_looked_for_in_both(lab: Path) -> None:
    (lab / "net.py").unlink()
    with pytest.raises(ConfigError, match=r"no file 'net.py'") as caught:
        load_config("lab/run.toml")
    assert str(lab) in caught.value.where and f"{lab.parent} " in caught.value.where


@pytest.mark.parametrize(
    ("name", "setting"),
    [("b", "data.train"), ("test", "data.test"), ("old.h5", "model.weights")],
)
def test_data_that_are_in_neither_folder_are_refused_before_the_run(
    lab: Path, name: str, setting: str
) -> None:
    (lab / name).rename(lab / "elsewhere")
    config = load_config("lab/run.toml")  # which may be read where the data are not
    with pytest.raises(ConfigError, match=f"{setting} is '{name}'") as caught:
        check_inputs(config, "lab/run.toml")
    assert str(lab) in caught.value.where and f"{lab.parent} " in caught.value.where


def test_short_forms_urls_and_registered_names_are_left_alone(lab: Path) -> None:
    (lab / "cnn").mkdir()
    (lab / "run.toml").write_text('model = "cnn"\nloss = "mse"\n[data]\ntrain = "https://host/b"')
    found = load_config("lab/run.toml")
    assert (found.model.name, found.data.train) == ("cnn", "https://host/b")
    check_inputs(found, "lab/run.toml")
    (lab / "run.toml").write_text('model = "net.py:net"\n[data]\ntrain = "b"')
    assert load_config("lab/run.toml").model.name == f"{lab}/net.py:net"
