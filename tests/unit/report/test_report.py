"""The report names what is wrong with a run, shows any run as far as it went, and stays text."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from html.parser import HTMLParser
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mpidl.assembly.history.leaks import explain_label
from mpidl.checkpoint.origin import TENSOR_CORES
from mpidl.cli.main import main
from mpidl.errors import DataError
from mpidl.report import page
from mpidl.report.advice import advise, idle_tensor_cores, slow_rank
from mpidl.report.chart import Chart, Line
from mpidl.report.facts import Rank, RunFacts, read_facts
from mpidl.report.svg import draw_chart, thin
from tests.support.raising import raises
from tests.unit.report.folder import write_run

pytestmark = pytest.mark.ci

FALLING = [2.3 * 0.95**n + 0.1 for n in range(100)]
STEP = {"read": 1.0, "forward": 20.0, "backward": 40.0, "reduce": 5.0, "update": 2.0}


class Page(HTMLParser):
    """What a browser would make of a page: texts, and elements that are not closed."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.names: set[str] = set()
        self.text = ""
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: Any) -> None:
        self.names.add(tag)
        if tag not in ("meta", "br"):
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: Any) -> None:
        self.names.add(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open[-1:] != ["style"]:
            self.text += data


def render(runs: Sequence[RunFacts]) -> str:
    return page.render(runs, [advise(one) for one in runs])


def advice(folder: Path) -> str:
    return "\n".join(f"{one.what}: {one.remedy}" for one in advise(read_facts(folder)))


@pytest.mark.parametrize(
    ("run", "words"),
    [
        (
            {"ranks": [STEP, STEP | {"forward": 60.0}, STEP]},
            r"rank 1 .*node1 .* 67 %.*train.shares",
        ),
        ({"ranks": [STEP | {"read": 60.0}] * 2}, r"data.* 47 %.*data.window_bytes = "),
        ({"ranks": [STEP | {"reduce": 90.0}] * 2}, r" 59 %.*train.global_batch"),
        ({"ranks": [STEP | {"checkpoint": 30.0}]}, r"checkpoints.* 31 %.*every_minutes"),
        ({"losses": [*FALLING[:50], *(0.2 * n for n in range(50))]}, r"rises.*optim.lr \(0.1\)"),
        ({"losses": [2.3] * 100}, r" 2\.3\b.*raise optim.lr"),
        (
            {"end": "error", "reason": "NumericsError: rank 0: the loss is not finite at step 6"},
            r"NumericsError.*\n.*infinite.*lower optim.lr",
        ),
        (
            {"tests": [{"loss": x} for x in (1, 0.5, 0.6, 0.8, 1.1)]},
            r"evaluation 2 .*5.*train.patience",
        ),
        (
            {"tests": [{"loss": 1.0, "accuracy": 0.9, "macro_f1": 0.16, "samples": 999}]},
            r"F1 0\.16.*data.balance",
        ),
        ({"end": ""}, "mpidl why"),
    ],
)
def test_each_problem_is_named_with_its_setting(
    tmp_path: Path, run: dict[str, Any], words: str
) -> None:
    usual: dict[str, Any] = {"losses": FALLING, "ranks": [STEP] * 2}
    folder = write_run(tmp_path / "run", **usual | run)
    assert re.search(words, advice(folder), re.DOTALL), advice(folder)


def test_batch_noise_is_not_a_rising_loss(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    for case in range(20):
        noise = rng.chisquare(4, 35) / 4
        flat = write_run(tmp_path / f"flat{case}", losses=noise.tolist(), ranks=[STEP])
        assert "rises" not in advice(flat)
        noise[-1] = 1000
        late = write_run(tmp_path / f"late{case}", losses=noise.tolist(), ranks=[STEP])
        assert "rises" in advice(late)


def shard(folder: Path, name: str, x: np.ndarray, label: np.ndarray, *more: str) -> str:
    """A small data set; its folder."""
    np.savez(folder / f"{name}.npz", x=x, y=label)
    out = str(folder / name)
    assert main(["shard", str(folder / f"{name}.npz"), "--out", out, "--label", "y", *more]) == 0
    return out


@pytest.mark.parametrize(
    ("classes", "accuracy", "macro_f1"), [(2, 0.65, 0.65), (10, 0.08, 0.02), (3, 1.0, 1.0)]
)
def test_scores_alone_give_no_diagnosis(tmp_path, classes, accuracy, macro_f1):
    x = np.random.default_rng(0).normal(size=(100, 3))
    own = {"data": {"train": shard(tmp_path, "even", x, np.arange(100) % classes)}}
    tests = [{"loss": 1.0, "accuracy": accuracy, "macro_f1": macro_f1, "samples": 1000}] * 5
    assert not advice(write_run(tmp_path / "run", FALLING, settings=own, tests=tests, ranks=[STEP]))


def test_samples_that_are_in_both_data_sets(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    x, label = rng.normal(size=(900, 3)).astype(np.float32), rng.integers(0, 3, 900)
    train = shard(tmp_path, "train", x[:600], label[:600])
    for first, words in ((600, ""), (500, "25 %")):
        test = shard(tmp_path, f"test{first}", x[first:], label[first:])
        own = {"data": {"train": train, "test": test}}
        found = advice(write_run(tmp_path / f"{first}", FALLING, settings=own))
        assert words in found and bool(found) == bool(words)
    few = [shard(tmp_path, name, label[:, None], label) for name in ("some", "others")]
    own = {"data": {"train": few[0], "test": few[1]}}
    assert "training data" not in advice(write_run(tmp_path / "few", FALLING, settings=own))


def test_what_makes_reading_faster(tmp_path: Path) -> None:
    x, slow = np.zeros((100, 1000)), [STEP | {"read": 60.0}] * 2
    own: dict[str, Any] = {
        "data": {"train": shard(tmp_path, "x", x, np.arange(100) % 5, "--compress", "gzip")}
    }
    found = advice(write_run(tmp_path / "a", FALLING, settings=own, ranks=slow))
    assert re.search("47 %.*without --compress", found) and "window" not in found
    assert "stage.folder" not in found  # the data are small
    own["data"] |= {"window_bytes": 1000}
    found = advice(write_run(tmp_path / "b", FALLING, settings=own, ranks=slow))
    assert "data.window_bytes = 800800" in found


def test_a_good_run_needs_no_advice(tmp_path: Path) -> None:
    tests = [{"loss": 0.9 - 0.1 * n, "accuracy": 0.7 + 0.05 * n, "samples": 999} for n in range(5)]
    folder = write_run(tmp_path / "run", FALLING, tests=tests, ranks=[STEP] * 4)
    assert advice(folder) == ""
    shown = Page(render([read_facts(folder)]))
    assert not shown.open and "finished" in shown.text and "best: 90.00 %" in shown.text
    assert "3.00 GiB" in shown.text and "Nothing" in shown.text


def test_a_feature_that_tells_the_label_is_named(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    table, kinds = tmp_path / "table.csv", rng.integers(0, 3, 300)
    rows = (f"{rng.normal():.3f},{9 - kind},{'abc'[kind]}\n" for kind in kinds)
    table.write_text("height,kind code,kind\n" + "".join(rows))
    assert main(["shard", str(table), "--out", str(tmp_path / "data"), "--label", "kind"]) == 0
    settings_ = {"data": {"train": str(tmp_path / "data")}}
    folder = write_run(tmp_path / "run", FALLING, settings=settings_)
    assert "label" in advice(folder)
    assert "--read 'kind code=drop'" in advice(folder)


@pytest.mark.core
def test_what_features_explain() -> None:
    rng = np.random.default_rng(0)
    noise, amounts = rng.normal(size=500), rng.normal(size=500)
    x = np.stack([noise, 3 - 2 * amounts, np.full(500, 7.0)], axis=1)
    shares = explain_label(x, amounts, is_class=False)
    assert shares[0] < 0.1 and shares[1] > 0.999 and shares[2] < 0.1
    assert explain_label(x, np.arange(500), is_class=True) == [0, 0, 0]  # ids are no classes


def test_runs_are_shown_as_far_as_they_went(tmp_path: Path) -> None:
    begun = write_run(tmp_path / "begun", end="")
    (begun / "metrics.jsonl").unlink()
    assert "0steps" in Page(render([read_facts(begun)])).text
    killed = write_run(tmp_path / "killed", FALLING, ranks=[STEP], end="")
    with (killed / "metrics.jsonl").open("a") as file:
        file.write('{"kind": "resume", "step": 501, "ranks": 2}\n{"kind": "step", "st')
    facts = read_facts(killed)
    assert facts.last_step == 501 and facts.damaged == 1
    assert (facts.repeats[0].steps, facts.repeats[0].ranks) == (490, 2)
    text = Page(render([facts])).text
    assert "1 damaged line" in text and "490" in text
    with raises(DataError, match="train.output", file=tmp_path):
        read_facts(tmp_path)


def test_texts_of_users_stay_text(tmp_path: Path) -> None:
    nasty = "</style><script>alert(1)</script>\"'&amp;"
    own = {"model": {"name": nasty}, nasty: {"key": nasty}}
    folder = write_run(
        tmp_path / "<b>&run", FALLING, settings=own, ranks=[STEP], end="error", reason=nasty
    )
    other = write_run(tmp_path / "other", FALLING)
    for runs in ([folder], [folder, other]):
        shown = Page(render([read_facts(one) for one in runs]))
        assert (
            not shown.open and not {"script", "b"} & (shown.names - {"b"}) and nasty in shown.text
        )
        assert "<b>&run" in shown.text


def test_several_runs_beside_each_other(tmp_path: Path) -> None:
    folders = [
        write_run(tmp_path / f"run{n}", FALLING, settings={"optim": {"lr": 0.1 * n}})
        for n in range(1, 30)
    ]
    assert main(["report", *map(str, folders), "--output", str(tmp_path / "all.html")]) == 0
    shown = Page((tmp_path / "all.html").read_text())
    assert "29 runs" in shown.text and "optim.lr" in shown.text and not shown.open


@pytest.mark.slow
def test_a_long_run_makes_a_small_page(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run", FALLING * 1000, ranks=[STEP] * 3000)
    assert len(render([read_facts(folder)])) < 300_000


def test_the_command_says_where_the_page_is(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = write_run(tmp_path / "run", [2.3] * 100)
    assert main(["report", str(folder), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["report"] == str(folder / "report.html") and (folder / "report.html").is_file()
    assert "optim.lr" in found["advice"][str(folder)][0]["remedy"]


@settings(max_examples=50)
@given(
    st.lists(st.floats(-1e200, 1e200), min_size=1, max_size=20),
    st.booleans(),
)
def test_any_numbers_can_be_drawn(values: list[float], log: bool) -> None:
    line = Line("a", range(len(values)), values)
    figure = draw_chart(Chart("title", [line], log=log))
    assert not Page(figure).open and "nan" not in figure and "inf" not in figure


@pytest.mark.core
def test_thinning_keeps_the_extremes() -> None:
    values = np.sin(np.arange(10_000.0))
    values[5000] = 9
    steps, means, low, high = thin(np.arange(10_000.0), values)
    assert len(steps) == len(means) <= 240 and high.max() == 9 and low.min() < -0.99


@pytest.mark.core
def test_a_parameter_server_does_not_make_its_worker_a_straggler():
    def advice(*seconds):
        ranks = [Rank(n, "node", {"forward": time}, 0) for n, time in enumerate(seconds)]
        return slow_rank(RunFacts(Path(), {}, [], ranks=ranks, steps=1000))

    assert advice(5.0, 0.0) is None
    assert "rank 1" in advice(5.0, 10.0, 0.0).what


@pytest.mark.core
@pytest.mark.filterwarnings("error")
def test_a_leak_need_not_be_linear() -> None:
    rng = np.random.default_rng(0)
    classes, noise = np.repeat([0, 1, 2], 100), rng.normal(size=300)
    codes = rng.integers(0, 30, 300) * 3 + classes
    sparse = np.where(rng.random(300) < 0.8, 0, noise)
    columns = [np.arange(300), codes, noise, sparse, np.full(300, np.nan)]
    shares = explain_label(np.stack(columns, axis=1), classes, is_class=True)
    assert min(shares[:2]) > 0.95 and max(shares[2:]) < 0.3
    assert explain_label(noise[:, None], np.cos(3 * noise), is_class=False)[0] > 0.98


def test_the_report_shows_the_confusion_matrix_with_class_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    rows = (f"{n % 7},{'xy'[n % 2]},{('oak', '<elm>')[n % 3 == 0]}\n" for n in range(30))
    Path("a.csv").write_text("height,soil,tree\n" + "".join(rows))
    Path("run.toml").write_text(
        'data = {train = "data", validation = "data"}\nmodel = {name = "mlp", hidden = [2]}\n'
        'train = {epochs = 2, global_batch = 16, output = "run"}\n'
    )
    assert main(["shard", "a.csv", "--label", "tree", "--out", "data"]) == 0
    assert main(["train", "run.toml"]) == main(["evaluate", "run", "--json"]) == 0
    (a, b), (c, d) = json.loads(capsys.readouterr().out.splitlines()[-1])["confusion_matrix"]
    text = Page(render([read_facts(Path("run"))])).text
    assert f"<elm>{a}{b}oak{c}{d}" in text and "soil (2 categories)" in text


@pytest.mark.core
@pytest.mark.parametrize(
    ("supported", "precision", "terms"),
    [
        ("bfloat16", "float32", ['train.precision = "bfloat16"', "backend.tf32"]),
        ("float16", "float32", ['train.precision = "float16"']),
        ("bfloat16", "bfloat16", []),
        ("", "float32", []),
    ],
)
def test_idle_tensor_cores_are_named(tmp_path, supported, precision, terms):
    origin = SimpleNamespace(environment={TENSOR_CORES: supported} if supported else {})
    meta = SimpleNamespace(origins=[origin])
    advice = idle_tensor_cores(RunFacts(tmp_path, {"train.precision": precision}, [], meta=meta))
    assert (advice is not None) == bool(terms)
    assert all(term in advice.remedy for term in terms)
