"""The groups of a split count in linear fits, in `mpidl init`, and in the verdict."""

import json
import tomllib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.assembly.baselines import groups as grouping
from mpidl.assembly.baselines.groups import read_sample_groups
from mpidl.assembly.baselines.logistic import fit_linear_classifier
from mpidl.assembly.baselines.ridge import GROUP_PENALTIES, cross_validate_ridge
from mpidl.data import Reader
from mpidl.data.storage.mixture import Mixture
from tests.support.training.outcome import command, in_temporary_folder, train  # noqa: F401

pytestmark = pytest.mark.ci
SHARD = "shard table.csv --label y --group site_id --split 0.6,0.2,0.2 --out data"


def write_table(groups, seed=0, *, has_classes=False):
    """Write shuffled rows whose inputs identify the group, and whose label depends only on it."""
    rng = np.random.default_rng(seed)
    group = rng.permutation(np.repeat(np.arange(groups), rng.integers(4, 30, groups)))
    a, b, y = rng.normal(size=(3, groups))[:, group]
    y = np.where(y > 0, "yes", "no") if has_classes else y
    columns = {"site_id": group, "a": a, "b": b, "c": rng.normal(size=len(a)), "y": y}
    pd.DataFrame(columns).to_csv("table.csv", index=False)


def read(folder):
    with Reader(folder) as reader:
        return reader.read([(0, len(reader))])


def assert_same_partition(first, second):
    assert len({*first}) == len({*second}) == len({*zip(first, second, strict=True)})


@pytest.mark.parametrize("columns", [3, 130])
def test_grouped_ridge_equals_refitting_without_each_group(columns):
    ridge = pytest.importorskip("sklearn.linear_model").Ridge
    rng = np.random.default_rng(0)
    groups = rng.permutation(np.repeat(np.arange(5), [1, 2, 9, 18, 30]))
    x = rng.normal(size=(60, columns)) + rng.normal(size=(5, columns))[groups]
    x = (x - x.mean(axis=0)) / x.std(axis=0)
    y = np.c_[x[:, 0], 0 * groups] + rng.normal(0, 0.3, (5, 2))[groups]
    refits = np.zeros((len(GROUP_PENALTIES), *y.shape))
    for refit, penalty in zip(refits, GROUP_PENALTIES, strict=True):
        for rows in groups == np.arange(5)[:, None]:
            refit[rows] = ridge(penalty).fit(x[~rows], y[~rows]).predict(x[rows])
    model, held_out = cross_validate_ridge(x, y, shares_penalty=False, groups=groups)
    for column, best in enumerate(np.square(refits - y).sum(axis=1).argmin(axis=0)):
        np.testing.assert_allclose(held_out[:, column], refits[best, :, column], atol=1e-6)
        expected = ridge(GROUP_PENALTIES[best]).fit(x, y[:, column]).predict(x)
        np.testing.assert_allclose(model.predict(x)[:, column], expected, atol=1e-6)


def test_a_linear_classifier_does_not_memorize_groups():
    rng = np.random.default_rng(0)
    groups = np.repeat(np.arange(30), 20)
    x = rng.normal(size=(30, 20))[groups]
    signs = np.where(groups[:, None] % 2 == np.arange(2), 1.0, -1.0)
    new = rng.normal(size=(500, 20))

    def find_confidence(groups):
        model = fit_linear_classifier(x, signs, is_multilabel=False, groups=groups)
        return np.abs(np.diff(model.predict(new))).mean()

    assert find_confidence(groups) < 1 and find_confidence(None) > 5


@pytest.mark.parametrize(
    "options", ["", "--shuffle", "--rows 20:200", "--read site_id=series --frames 2 --ahead 1"]
)
def test_a_dataset_records_the_group_of_each_sample(options):
    write_table(20)
    command(f"{SHARD} {options}")
    folders = "data/train", "data/test"
    labels = np.concatenate([read(folder)["label"] for folder in folders])
    with Mixture([Reader(folder) for folder in folders]) as both:
        assert_same_partition(read_sample_groups(both), labels)


@pytest.mark.core
def test_an_id_is_not_taken_for_the_group():
    write_table(20)
    command(SHARD.replace("--group site_id", ""))
    with Reader("data/train") as reader:
        assert read_sample_groups(reader) is None


def test_init_chooses_ramps_only_if_they_help_on_held_out_groups():
    write_table(40)
    table = pd.read_csv("table.csv")
    for bend in (0, 5):
        table.assign(y=table.y + bend * table.c.abs()).to_csv("table.csv", index=False)
        command(f"{SHARD} --overwrite")
        command("init data --overwrite")
        assert ("ramps" in tomllib.loads(Path("run.toml").read_text())["data"]) == bool(bend)


def test_the_interval_is_a_jackknife_over_groups(capsys):
    stats = pytest.importorskip("scipy.stats")
    write_table(40)
    command(SHARD)
    old = train(data={"use_groups": False})[0]
    new = train()[0]
    true = read("data/validation")["label"]
    gaps = (mpidl.load("run").predict("data/validation") - true) ** 2
    gaps -= (read("data/train")["label"].mean() - true) ** 2
    count = len(np.unique(true))
    pseudo = [(count - 1) * gaps[true != label].mean() for label in np.unique(true)]
    by_group = stats.t.interval(0.95, count - 1, gaps.mean(), stats.sem(pseudo))
    by_row = stats.ttest_1samp(gaps, 0).confidence_interval()
    capsys.readouterr()
    command("evaluate run data/validation --json")
    records = old.record(), new.record(), json.loads(capsys.readouterr().out)
    for record, expected in zip(records, (by_row, by_group, by_group), strict=True):
        interval = record["baselines"]["result"]["baselines"]["mean"]["interval"]
        assert interval == pytest.approx(list(expected), rel=1e-4)
    assert new.record()["baselines"]["result"]["groups"] == count


@pytest.mark.core
def test_few_groups_leave_the_verdict_open():
    write_table(12)
    command(SHARD)
    result, lines = train()
    assert result.comparison.final.verdict == "undecided" and "1 group is too few" in lines


@pytest.mark.slow
def test_labels_that_depend_only_on_the_group_seldom_give_a_win():
    verdicts = []
    for seed in range(100):
        write_table(30 + seed // 2, seed, has_classes=seed % 4 > 1)
        shard = SHARD if seed % 2 else SHARD.replace("0.6,0.2,0.2", "0.8,0.2")
        command(f"{shard} --overwrite")
        command("init data --overwrite")
        command("train run.toml --set train.epochs=8 --set train.output=run --overwrite")
        verdicts.append(mpidl.load("run").baselines["result"]["verdict"])
    assert verdicts.count("beats") <= 5


@pytest.mark.core
def test_the_groups_of_a_mixture_stay_apart(monkeypatch):
    def find_origins(codes):
        groups = SimpleNamespace(take=np.array(list(codes)).take)
        return None if "-" in codes else SimpleNamespace(groups=groups)

    monkeypatch.setattr(grouping, "readers_of", lambda data: ["bab", "--", "aaba", "cc"])
    monkeypatch.setattr(grouping, "find_origins", find_origins)
    expected = np.array(list("babxyAABAcc"))
    assert_same_partition(read_sample_groups(expected), expected)
    samples = np.array([8, 0, 3, 5, 2, 7])
    assert read_sample_groups(expected, samples).tolist() == [2, 0, 1, 2, 0, 3]
    assert samples[0] == 8 and read_sample_groups(expected, np.array([0, 0, 1, 4, 9])) is None
