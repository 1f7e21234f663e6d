"""`mpidl.fit` and what comes of it, as a user of a notebook sees it."""

from __future__ import annotations

import importlib
import linecache
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.errors import ConfigError, DataError
from mpidl.train.observers.events import Observer, StepRecord
from tests.paths import ROOT
from tests.support.raising import raises

pytestmark = pytest.mark.ci

RNG = np.random.default_rng(0)
CODES = RNG.integers(0, 3, 300)
X = RNG.normal(2 * CODES[:, None], 1, (300, 4))
NAMES = np.array(["fir", "oak", "pine"])[CODES]
NET = """
from mpidl.nn import Dense

def Net(input_shape, outputs):
    return [Dense(outputs)]
"""
FAST: dict[str, Any] = {"epochs": 2, "verbose": False}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> mpidl.Run:
    """A run that several tests ask something of."""
    return mpidl.fit(X, NAMES, **FAST, output=tmp_path_factory.mktemp("shared") / "run")


def test_classes_by_name_metrics_and_a_plot(folder: Path) -> None:
    run = mpidl.fit(X, NAMES, **FAST, model="mlp")
    assert (run.predict(X) == NAMES).mean() > 0.5  # chance: a third
    assert run.classes is not None and run.classes.tolist() == ["fir", "oak", "pine"]
    likely = run.predict_proba(X)
    assert likely.shape == (300, 3) and np.allclose(likely.sum(axis=1), 1, atol=1e-5)
    table = pd.DataFrame(run.metrics)
    assert table["epoch"].tolist() == [1, 2] and table["samples"].tolist() == [60, 60]
    assert run.evaluate(X, NAMES)["accuracy"] == (run.predict(X) == NAMES).mean()
    assert run.plot().read_bytes()[1:4] == b"PNG"
    assert "accuracy" in repr(run) and "runs/mlp-1" in repr(run)


def test_tables_keep_their_columns() -> None:
    table = pd.DataFrame(
        {"a": X[:, 0], "b": X[:, 1], "soil": np.where(X[:, 2] > 2, "clay", "sand")}
    )
    table["tree"] = NAMES
    run = mpidl.fit(table, "tree", **FAST)
    assert run.predictor.spec.features[0].columns == ("a", "b", "soil=clay", "soil=sand")
    other = table[["soil", "b", "a"]]  # in another order, without the label
    assert (run.predict(other) == run.predict(table)).all()
    with pytest.raises(DataError, match="column 'b'"):
        run.predict(table[["a", "soil"]])


def test_numbers_and_missing_values() -> None:
    holes = np.where(RNG.random(X.shape) < 0.1, np.nan, X)
    with pytest.raises(DataError, match='missing="mean"'):
        mpidl.fit(holes, X.sum(axis=1), **FAST)
    run = mpidl.fit(holes, X.sum(axis=1), missing="mean", **FAST)
    assert run.predict(holes[:5]).shape == (5,) and run.classes is None
    with raises(ConfigError, where="predict_proba"):
        run.predict_proba(X)


@pytest.mark.slow
def test_saved_runs_go_on_in_folders_of_their_own(folder: Path) -> None:
    run = mpidl.fit(X, NAMES, **FAST)
    run.save("mine")
    with raises(ConfigError, match="overwrite=True", file="mine"):
        run.save("mine")
    before = (folder / "mine/checkpoints/best.h5").read_bytes()
    again = mpidl.load("mine")
    assert (again.predict(X) == run.predict(X)).all()
    normalization = again.predictor.spec.features[0].mean
    other = again.fit(X[:100] + 5, NAMES[:100], **FAST)
    assert other is again and again.path != Path("mine")
    assert again.predictor.spec.features[0].mean == normalization  # what the model has learned with
    assert (folder / "mine/checkpoints/best.h5").read_bytes() == before
    with pytest.raises(DataError, match="'elm'"):
        again.fit(X[:2], ["elm", "fir"], **FAST)


@pytest.mark.slow
def test_more_epochs_are_those_of_a_longer_run() -> None:
    run = mpidl.fit(X, NAMES, **FAST, optim={"schedule": "constant", "warmup_epochs": 0})
    with raises(ConfigError, match=r"complete.* 2", file=run.path):
        run.fit(verbose=False)
    run.fit(epochs=1, verbose=False)
    whole = mpidl.fit(
        X, NAMES, epochs=3, verbose=False, optim={"schedule": "constant", "warmup_epochs": 0}
    )
    assert run.metrics["loss"] == whole.metrics["loss"]


@pytest.mark.slow
def test_code_that_only_a_checkpoint_names_does_not_run(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(folder / "mine"))
    monkeypatch.delitem(sys.modules, "net", raising=False)  # another test's
    (folder / "net.py").write_text(NET)
    run = mpidl.fit(X, NAMES, **FAST, model="net.py:Net")
    assert run.path == Path("runs/Net-1") and run.predict(X).shape == (300,)
    monkeypatch.syspath_prepend(folder)
    net = importlib.import_module("net")
    assert mpidl.fit(X, NAMES, **FAST, model=net.Net).metrics["loss"] == run.metrics["loss"]
    assert mpidl.load(run.path).fit(epochs=1, verbose=False).metrics["epoch"] == [1, 2, 3]
    path = Path(run.path).absolute()
    (folder / "elsewhere").mkdir()
    monkeypatch.chdir(folder / "elsewhere")  # where there is no net.py
    assert mpidl.load(path).predict(X).shape == (300,)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(folder / "somebody"))
    with raises(ConfigError, match="MPIDL_CODE", file="net.py"):
        mpidl.load(run.path)


CELL = """
import torch
from torch import nn

WIDTH = 8
table = torch.ones(3)

def layers(width):
    return nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.ReLU())

class Net(nn.Module):
    def __init__(self, outputs, width=WIDTH):
        super().__init__()
        self.width = width
        self.body, self.out = layers(width), nn.Linear(width, outputs)

    def forward(self, x):
        return self.out(self.body(x))

class Uses(Net):
    def forward(self, x):
        return super().forward(x) + table
"""


def run_cell(text: str, number: int = 1) -> dict[str, Any]:
    """What a cell of a notebook defines: Python knows its text as IPython tells it."""
    file = f"<ipython-input-{number}>"
    linecache.cache[file] = len(text), None, text.splitlines(keepends=True), file
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, file, "exec", dont_inherit=True), names)
    return names


def test_classes_of_a_notebook_are_kept_as_files(folder: Path) -> None:
    pytest.importorskip("torch")
    names = run_cell(CELL)
    run = mpidl.fit(X, NAMES, **FAST, model={"name": names["Net"], "width": 5})
    (file,) = (folder / "runs/code").glob("Net-*.py")
    assert run.settings["model"]["name"] == f"runs/code/{file.name}:Net"
    assert "table" not in file.read_text() and "WIDTH = 8" in file.read_text()
    assert mpidl.load(run.path).fit(epochs=1, verbose=False).metrics["epoch"] == [1, 2, 3]
    with pytest.raises(ConfigError, match=r"'table'.*constant"):
        mpidl.fit(X, NAMES, **FAST, model=names["Uses"])
    linecache.cache["<ipython-input-1>"][2][4] = "WIDTH = 9\n"  # not what the class is made of
    linecache.cache["<ipython-input-1>"][2][14] = "        self.width = 2 * width\n"
    with pytest.raises(ConfigError, match="changed"):
        mpidl.fit(X, NAMES, **FAST, model=names["Net"])
    del linecache.cache["<ipython-input-1>"]
    with pytest.raises(ConfigError, match="source"):
        mpidl.fit(X, NAMES, **FAST, model=names["Net"])


@pytest.mark.slow
def test_modules_bring_their_weights(folder: Path) -> None:
    torch = pytest.importorskip("torch")
    names = run_cell(CELL, 2)
    for module in (names["layers"](3), names["Net"](3, 6)):
        module.eval()(torch.ones(2, 4))
        for parameter in module.parameters():
            parameter.requires_grad_(len(parameter) != 6)
        slow = {"name": "sgd", "lr": 1e-12}
        run = mpidl.fit(X, NAMES, **FAST, model=module, optim=slow, train={"max_steps": 1})
        found = run.predictor.model.parameters
        assert bool(found.state_slots) and "weights" in run.settings["model"]
        for name, tensor in module.named_parameters():
            np.testing.assert_allclose(found.value(f"torch1.{name}"), tensor.detach(), atol=1e-6)
    module.more = [torch.ones(3)]
    with pytest.raises(ConfigError, match="attribute 'more'"):
        mpidl.fit(X, NAMES, **FAST, model=module)


@pytest.mark.slow
def test_the_example_forecasts(folder: Path) -> None:
    script = ROOT / "examples/sunspots/forecast.py"
    command = [sys.executable, str(script), "--epochs", "1"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0 and "11 years" in done.stdout, done.stderr
    assert (folder / "runs/lstm-1/training.png").is_file()


class Interrupt(Observer):
    """Sends a signal at the third step: Ctrl-C."""

    number = signal.SIGINT

    def step_finished(self, record: StepRecord) -> None:
        if record.step == 3:
            signal.raise_signal(self.number)


def test_a_data_set_is_used_where_it_is(folder: Path) -> None:
    np.savez("trees.npz", numbers=X.astype("f4"), y=CODES)
    shard = ["shard", "trees.npz", "--out", "trees", "--split", "0.8,0.2"]
    assert main(shard) == 0
    run = mpidl.fit("trees", **FAST)
    assert run.metrics["samples"] == [60, 60] and not (folder / "runs/data").exists()
    assert run.predict("trees/test").shape == (60,)
    before = run.predictor.spec.features[0]
    run.fit(X[:100], CODES[:100], **FAST)  # arrays have no names of their own
    after = run.predictor.spec.features[0]
    assert (before.name, after.name) == ("numbers", "features") and before.mean == after.mean
    with raises(ConfigError, match="labels", where="y"):
        mpidl.fit("trees", CODES, **FAST)


class Trees:
    """As a Dataset of PyTorch."""

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, number: int) -> tuple[Any, Any]:
        return X[number], NAMES[number]


@pytest.mark.parametrize("samples", [Trees(), zip(X, NAMES, strict=True)])
def test_samples_that_come_one_by_one(samples: Any) -> None:
    assert mpidl.fit(samples, **FAST).evaluate(X, NAMES)["samples"] == 300


@pytest.fixture
def foreground() -> Any:
    """Ctrl-C is ignored in programs that a script starts in the background, such as tests."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("foreground")
def test_an_interrupt_keeps_what_was_learned(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("mpidl.api.training.progress_observers", lambda enabled: [Interrupt()])
        run = mpidl.fit(X, NAMES, **FAST)
    assert run.stopped and "interrupted" in repr(run)
    assert run.predict(X).shape == (300,)
    run.fit(verbose=False)
    assert not run.stopped and run.metrics["epoch"] == [1, 2]


def test_commands_take_what_python_has_trained(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = mpidl.fit(X, NAMES, **FAST, output="out/trees")
    assert main(["evaluate", "out/trees", "--json"]) == 0
    assert str(run.metrics["accuracy"][-1]) in capsys.readouterr().out
    more = ["--resume", "--set", "train.epochs=3"]
    assert main(["train", "out/trees/run.toml", *more]) == 0
    assert mpidl.load("out/trees").metrics["epoch"] == [1, 2, 3]
    pd.DataFrame(X).to_csv("new.csv", index=False)
    assert main(["predict", "out/trees", "new.csv", "--out", "found.csv"]) == 0
    assert "oak" in (folder / "found.csv").read_text()


@pytest.mark.slow
def test_an_earlier_run_is_never_replaced_silently() -> None:
    mpidl.fit(X, NAMES, **FAST, output="mine")
    with raises(ConfigError, match="overwrite=True", file="mine"):
        mpidl.fit(X, NAMES, **FAST, output="mine")
    resumed = mpidl.fit(X, NAMES, epochs=3, verbose=False, output="mine", resume=True)
    assert resumed.metrics["epoch"] == [1, 2, 3]
    assert mpidl.fit(X, NAMES, **FAST, output="mine", overwrite=True).metrics["epoch"] == [1, 2]


@pytest.mark.parametrize(
    ("ask", "message"),
    [
        (lambda run: run.predict(X[0]), "x[None]"),
        (lambda run: run.predict(X[:, :3]), "(4,)"),
        (lambda run: run.predict([[np.nan, 1, 2, 3]]), "sample 0"),
        (lambda run: run.evaluate(X), "no labels"),
        (lambda run: run.fit(X[:, :3], NAMES, epochs=1, verbose=False), "(4,)"),
        (lambda run: run.plot("curves.xyz"), "'.xyz'"),
        (lambda run: run.save("."), "another folder"),
    ],
)
def test_slips_with_a_run_are_named(
    trained: mpidl.Run, ask: Any, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(trained.path.parent)
    with pytest.raises((ConfigError, DataError)) as error:
        ask(trained)
    assert message in str(error.value) and "--" not in str(error.value)


@pytest.mark.ci("arguments2-'mlp'?", "arguments5-batch_size")
@pytest.mark.core
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"epoch": 3}, "'epochs'?"),
        ({"lr": 0.1}, "optim={'lr': ...}"),
        ({"model": "mpl"}, "'mlp'?"),
        ({"model": lambda shape, outputs: []}, "%%writefile"),
        ({"test": 50}, "test=0.2"),
        ({"batch_size": 1000}, "batch_size"),
        ({"x": X[:7]}, "7 samples"),
        ({"x": [[1], [2, 3]]}, "shape"),
        ({"y": None}, "no labels"),
        ({"x": "nowhere", "y": np.arange(3)}, "ndarray"),
        ({"x": "nowhere", "y": "label"}, "nowhere"),
        ({"overwrite": True}, "output="),
    ],
)
def test_slips_are_named(arguments: dict[str, Any], message: str, folder: Path) -> None:
    given = {"x": X, "y": NAMES, "verbose": False} | arguments
    with pytest.raises((ConfigError, DataError)) as error:
        mpidl.fit(**given)
    assert message in str(error.value) and "--" not in str(error.value)
    assert not list(folder.glob("runs/mlp*/checkpoints/*"))


@pytest.mark.slow
def test_silence_on_request_and_a_process_of_its_own(folder: Path) -> None:
    program = (
        "import mpidl, numpy as np; x = np.random.default_rng(0).normal(size=(50, 3));"
        "run = mpidl.fit(x, x[:, 0] > 0, epochs=1, verbose=False); print(run.predict(x[:1]).dtype)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("bool\n", "")


def test_a_batch_system_ends_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else it would go on as if the model were trained; `mpidl submit` heeds the status."""
    with monkeypatch.context() as patch:
        patch.setattr(Interrupt, "number", signal.SIGUSR1)
        patch.setattr("mpidl.api.training.progress_observers", lambda enabled: [Interrupt()])
        with pytest.raises(SystemExit) as ended:
            mpidl.fit(X, NAMES, **FAST, output="mine")
    assert ended.value.code == 75
    assert mpidl.fit(X, NAMES, **FAST, output="mine", resume=True).metrics["epoch"] == [1, 2]


def test_a_thread_trains_too() -> None:
    """As in a web application; only the main thread can heed signals."""
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(mpidl.fit, X, NAMES, **FAST).result()
    assert len(run.metrics["epoch"]) == 2


def test_a_resume_does_not_need_the_initial_weights() -> None:
    x = np.random.default_rng(0).normal(size=(600, 3)).astype("float32")
    y = x.sum(1)
    model = {"name": "mlp", "hidden": [8]}
    options = {"optim": {"name": "adam", "lr": 0.01}, "verbose": False}
    mpidl.fit(x[:400], y[:400], model=model, epochs=1, output="first", **options)
    weights = Path("first/checkpoints/best.h5")
    options["model"] = model | {"weights": str(weights)}
    later = x[200:], y[200:]  # some of its held-out samples were trained on, and are dropped
    whole = mpidl.fit(*later, epochs=3, output="whole", **options)
    mpidl.fit(*later, epochs=3, output="parts", train={"max_steps": 5}, **options)
    mpidl.fit(5 * x, y, model=model, epochs=1, output="first", overwrite=True, verbose=False)
    with pytest.raises(mpidl.MpidlError, match=r"model\.weights"):
        mpidl.fit(*later, epochs=3, output="parts", resume=True, **options)
    weights.unlink()
    with pytest.raises(mpidl.MpidlError, match=r"best\.h5"):
        mpidl.fit(*later, epochs=3, output="parts", overwrite=True, **options)
    resumed = mpidl.fit(*later, epochs=3, output="parts", resume=True, **options)
    np.testing.assert_array_equal(resumed.predict(x), whole.predict(x))
    initial, _, *later_losses = resumed.metrics["loss"]  # the second one is that of step 5
    assert [initial, *later_losses] == whole.metrics["loss"]
