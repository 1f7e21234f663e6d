"""Path settings expand `~` and variables, and stored paths survive moving a run."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.base.files.paths import expand_path
from mpidl.cli.main import main
from mpidl.config import load_config
from mpidl.config.inputs import locate_inputs
from mpidl.errors import ConfigError
from mpidl.report.facts import read_facts

X = np.random.default_rng(0).normal(size=(60, 3))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, context):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", "/home/ada")
    monkeypatch.setenv("SCRATCH", str(tmp_path / "scratch"))
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.delenv("UNSET", raising=False)


def fit(**arguments):
    model = {"name": "mlp", "hidden": [4]}
    return mpidl.fit(X, X[:, 0] > 0, model=model, epochs=1, verbose=False, **arguments)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("~/runs", "/home/ada/runs"),
        ("$HOME/a/${HOME}b", "/home/ada/a//home/adab"),
        ("cost$$HOME", "cost$HOME"),
        ("a$/5$5/~", "a$/5$5/~"),
    ],
)
def test_expansion(path, expected):
    assert expand_path(path, "train.output") == expected


@pytest.mark.parametrize("path", ["$UNSET/a", "${EMPTY}/a", "${UNSET:-b}", "~no-such-user/a"])
def test_what_cannot_be_expanded_is_an_error(path):
    with pytest.raises(ConfigError) as caught:
        expand_path(path, "train.output")
    assert caught.value.where == "train.output" and path in caught.value.what


def test_a_directory_with_a_literal_dollar_sign_is_still_used():
    Path("$SCRATCH/run").mkdir(parents=True)
    assert expand_path("$SCRATCH/run", "train.output") == "$SCRATCH/run"


def test_all_path_settings_are_expanded():
    Path("run.toml").write_text(
        'data = {train = ["~/a", "$HOME/b"], validation = "~/v", test = "~/t"}\n'
        'model.weights = "~/w.h5"\ntask.distill.run = "~/teacher"\n'
        'security = {key_folder = "$HOME/keys", audit.folder = "~/audit"}\n'
        'stage.folder = "$UNSET"\n'
    )
    config = load_config("run.toml", ["train.output=$HOME/run"])
    data, security = config.data, config.security
    paths = [*data.folders, *data.held_out.values(), config.model.weights, config.train.output]
    paths += [config.task.distill.run, security.key_folder, security.audit.folder]
    assert {str(Path(path).parent) for path in paths} == {"/home/ada"}
    assert config.stage.folder == "$UNSET"  # each node expands it


@pytest.mark.ci
def test_fit_expands_its_output_and_writes_nothing_for_an_unset_variable(tmp_path):
    with pytest.raises(ConfigError, match="UNSET"):
        fit(output="$UNSET/run")
    assert fit(output="$SCRATCH/run").path == tmp_path / "scratch/run"
    assert not list(Path().iterdir())


def move_project(tmp_path):
    (tmp_path / "project").rename(tmp_path / "cluster")
    return tmp_path / "cluster", "runs/mine"


def move_runs_and_open_from_elsewhere(tmp_path):
    Path("runs").rename(tmp_path / "archive")
    return tmp_path, "archive/mine"


def move_the_run_without_its_data(tmp_path):
    Path("runs/mine").rename(tmp_path / "alone")
    return tmp_path, "alone"


def save_a_copy(tmp_path):
    return tmp_path, str(mpidl.load("runs/mine").save(tmp_path / "saved"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "move",
    [move_project, move_runs_and_open_from_elsewhere, move_the_run_without_its_data, save_a_copy],
)
def test_a_moved_run_evaluates_and_continues(move, tmp_path, monkeypatch):
    fit(output="runs/mine")
    assert str(tmp_path) not in Path("runs/mine/run.toml").read_text()
    shutil.copytree("runs/mine", "runs/unmoved")
    expected = mpidl.load("runs/unmoved").fit(epochs=1, verbose=False).metrics["loss"]
    directory, run = move(tmp_path)
    monkeypatch.chdir(directory)
    assert main(["evaluate", run]) == 0
    assert mpidl.load(run).fit(epochs=1, verbose=False).metrics["loss"] == expected


@pytest.mark.ci
def test_the_settings_and_the_report_of_a_moved_run_find_its_data(tmp_path, monkeypatch):
    fit(output="runs/mine")
    directory, run = move_runs_and_open_from_elsewhere(tmp_path)
    monkeypatch.chdir(directory)
    assert Path(load_config(f"{run}/run.toml").data.train).is_dir()
    assert set(read_facts(Path(run)).data) == {"data.train", "data.validation"}


def test_the_data_of_another_project_is_not_taken_for_that_of_a_run(tmp_path):
    for folder in ("data/test", "../other/data/test", "../other/runs/a"):
        Path(folder).mkdir(parents=True)
    tree = {"data": {"test": "data/test"}, "train": {"output": "runs/a"}}
    assert locate_inputs(tree, Path("../other/runs/a"))["data"]["test"] == "../other/data/test"


@pytest.mark.ci
def test_a_dataset_of_the_same_name_is_not_taken_for_the_one_that_was_trained_on(monkeypatch):
    def shard(rows):
        np.savez("d.npz", x=X[:rows], y=np.arange(rows) % 2)
        assert main(["shard", "d.npz", "--out", "data", "--split", "0.5,0.5"]) == 0

    shard(60)
    model = {"name": "mlp", "hidden": [4]}
    mpidl.fit("data", model=model, epochs=1, output="runs/mine", verbose=False)
    original = Path("data/test").resolve()
    shutil.copytree("runs", "../other/runs")
    monkeypatch.chdir("../other")
    shard(40)
    assert Path(mpidl.load("runs/mine").settings["data"]["validation"]) == original


@pytest.mark.ci
def test_the_settings_of_a_copy_train_the_copy_unless_they_are_edited():
    fit(output="runs/mine")
    shutil.copytree("runs/mine", "runs/copy")
    settings = Path("runs/copy/run.toml")
    assert load_config(settings).train.output == "runs/copy"
    assert load_config(settings, ["train.output=set"]).train.output == "set"
    settings.write_text(settings.read_text().replace('output = "runs/mine"', 'output = "new"', 1))
    assert load_config(settings).train.output == "new"


@pytest.mark.ci
def test_load_and_save_expand_paths(tmp_path):
    fit(output="$SCRATCH/run")
    assert mpidl.load("$SCRATCH/run").save("$SCRATCH/copy") == tmp_path / "scratch/copy"


def test_absolute_sample_paths_of_release_0_3_are_found_next_to_the_run():
    samples = "runs/data/0123456789ab/train"
    Path(samples).mkdir(parents=True)
    tree = {"data": {"train": f"/laptop/{samples}"}, "train": {"output": "runs/a"}}
    assert locate_inputs(tree, Path("runs/a"))["data"]["train"] == samples
