"""Sweeps and cluster.toml: what they mean, and what is refused."""

from __future__ import annotations

import contextlib
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.cluster.profile import (
    ClusterConfig,
    ClusterProfile,
    current_setup,
    load_profile,
    read_profile,
    save_profile,
)
from mpidl.cluster.schedulers.base import Partition
from mpidl.cluster.sizing import overrides, read_sweep
from mpidl.config.load import override
from mpidl.errors import ConfigError, PlatformError
from tests.paths import ROOT
from tests.support.raising import raises

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=5,
)
ANY = settings(max_examples=50, suppress_health_check=[HealthCheck.too_slow], deadline=None)


def test_lists_are_combined() -> None:
    tree = tomllib.loads("optim.lr = [0.1, 0.2]\n[model]\nchannels = [[4, 8], [8]]")
    tasks = read_sweep(tree, "x")
    assert len(tasks) == 4 and tasks[1] == {"optim.lr": 0.1, "model.channels": [8]}
    assert overrides(tasks[0]) == ["optim.lr=0.1", "model.channels=[4, 8]"]


def test_the_examples_of_the_document_are_sweeps() -> None:
    page = (ROOT / "docs/guide/jobs.md").read_text()
    page += (ROOT / "docs/reference/clusters.md").read_text()
    examples = re.findall(r"^```text\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert [len(read_sweep(tomllib.loads(text), "x")) for text in examples] == [6, 2]


def test_a_table_for_each_task() -> None:
    tree = tomllib.loads('[[task]]\nmodel.name = "mlp"\n[[task]]\noptim.lr = 1.0')
    assert read_sweep(tree, "x") == [{"model.name": "mlp"}, {"optim.lr": 1.0}]


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("", "empty"),
        ("optim.lr = 0.1", r"optim\.lr .*0\.1.*a list"),
        ("optim.lr = []", r"optim\.lr .*\[\].*a list"),
        ("a = [1]\n[[task]]\nb = 1", "both"),
        ("task = 3", "task .*3.* list"),
        ("\n".join(f"a{n} = [1, 2, 3, 4]" for n in range(30)), "10,000"),
    ],
)
def test_what_is_no_sweep(text: str, what: str) -> None:
    with raises(ConfigError, match=what, file="sweep.toml"):
        read_sweep(tomllib.loads(text), "sweep.toml")


@pytest.mark.slow
@ANY
@given(st.dictionaries(st.text(), JSON))
def test_any_tree_is_a_sweep_or_refused(tree: dict[str, Any]) -> None:
    with contextlib.suppress(ConfigError):
        assert read_sweep(tree, "sweep.toml")


@pytest.mark.ci
@given(st.text() | st.floats(allow_nan=False) | st.lists(st.integers(-(2**62), 2**62)))
def test_values_arrive_as_they_were(value: Any) -> None:
    """Through the command line of the job."""
    tree: dict[str, Any] = {}
    (text,) = overrides({"a.b": value})
    override(tree, text)
    assert tree == {"a": {"b": value}}


def test_cluster_toml_is_read_as_it_was_written(tmp_path: Path) -> None:
    cluster = ClusterConfig(setup=('module load "x"',), options=("--constraint=ib",), account="me")
    profile = ClusterProfile(cluster, {"gpu.1": Partition(nodes=3, default=True)})
    save_profile(profile, tmp_path / "new" / "cluster.toml", ["Written by a test"])
    assert load_profile(tmp_path / "new" / "cluster.toml") == profile


def test_a_script_can_be_written_where_there_is_no_batch_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "cluster.toml"
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("MPIDL_CLUSTER", str(path))
    with pytest.raises(PlatformError, match="sbatch") as caught:
        load_profile()
    assert re.search(f"--dry-run .*{path}", caught.value.remedy)
    path.write_text(re.findall(r'cluster\.\w+ = "\w+"', caught.value.remedy)[0])
    assert load_profile().cluster.scheduler == "slurm"


def test_many_loaded_modules_are_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    modules = [f"SomeLibrary/1.{n}.0-GCCcore-12.3.0" for n in range(150)]
    monkeypatch.setenv("LOADEDMODULES", ":".join(modules))
    profile = ClusterProfile(ClusterConfig(setup=current_setup()))
    save_profile(profile, tmp_path / "cluster.toml", [])
    assert load_profile(tmp_path / "cluster.toml") == profile
    assert profile.cluster.setup[1] == f"module load {modules[1]}"


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ('[cluster]\naccount = "a\\n#SBATCH --wrap=x"', "account"),
        ('[cluster]\nscheduler = "slurn"', "slurm"),
        ("[cluster]\nsetup = 3", "setup"),
        ("[partitions.x]\nnodes = -1", "nodes"),
        ("[other]", "unknown section"),
        ("cluster = 3", "tables"),
        ("[partitions]\nx = 3", "tables"),
    ],
)
def test_what_is_no_cluster_toml(text: str, what: str) -> None:
    with pytest.raises(ConfigError, match=what):
        read_profile(tomllib.loads(text), "cluster.toml")


@pytest.mark.ci
@ANY
@given(st.dictionaries(st.sampled_from(["cluster", "partitions", "x"]), JSON))
def test_any_tree_is_a_profile_or_refused(tree: dict[str, Any]) -> None:
    with contextlib.suppress(ConfigError):
        read_profile(tree, "cluster.toml")


def test_the_default_partition_has_the_limits_of_jobs_that_name_none() -> None:
    profile = ClusterProfile(
        partitions={"a": Partition(nodes=1), "b": Partition(nodes=2, default=True)}
    )
    assert profile.partition("") == ("", Partition(nodes=2, default=True))
    assert ClusterProfile(partitions={"a": Partition(nodes=1)}).partition("") == (
        "",
        Partition(nodes=1),
    )
    assert profile.partition("a,b") == ("a,b", Partition(nodes=1))
    for name in "c", "a,c":
        with raises(ConfigError, match="'c'", option="--partition"):
            profile.partition(name)
