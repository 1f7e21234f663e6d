"""Callbacks in one process: hooks, metrics, stopping, state, failures and loading."""

from __future__ import annotations

import copy
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.cli.main import main
from mpidl.config import build_config
from mpidl.errors import ConfigError
from mpidl.report.metrics import read_metrics
from mpidl.train.callbacks.runner import decode_callback_state, encode_callback_state
from mpidl.train.trainer import Trainer
from tests.support.raising import raises
from tests.support.training.callbacks import (
    NET,
    STEPS,
    Hooks,
    assert_same_weights,
    newest,
    project,  # noqa: F401
    train,
)

LOG = """
from pathlib import Path

with open("executed", "a") as file:
    file.write("x")

class Log:
    def __init__(self, file="log.txt"):
        self.file = file

    def on_epoch_end(self, run):
        run.log("lateness", abs(run.epoch - 1))
        (run.output / self.file).write_text(str(run.step))
"""


class History:
    """Records the events in its state, with a random number each."""

    def __init__(self, fails: tuple[str, int] | None = None) -> None:
        self.events: list[Any] = []
        self.fails = fails

    def _add(self, hook: str, run: Any) -> None:
        if (hook, run.step) == self.fails:
            raise KeyError("broken hook")
        self.events.append([hook, run.step, run.epoch, run.metrics["loss"], random.random()])

    def on_step_end(self, run: Any) -> None:
        self._add("step", run)

    def on_validation_end(self, run: Any) -> None:
        self._add("validation", run)

    def on_epoch_end(self, run: Any) -> None:
        self._add("epoch", run)

    def state_dict(self) -> dict[str, Any]:
        return {"events": self.events}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.events = state["events"]


def test_hooks_are_called_in_order() -> None:
    history, others = History(), []
    hooks = Hooks(
        on_train_start=lambda run: others.append((run.step, run.rank, run.ranks, run.output)),
        on_checkpoint=lambda run: others.append(read_checkpoint(run.checkpoint).meta.step),
        on_train_end=lambda run: others.append((run.interrupted, run.metrics["accuracy"])),
    )
    before = random.getstate()
    result = train(history, hooks, epochs=2)
    assert random.getstate() == before
    expected = []
    for epoch in range(2):
        expected += [["step", epoch * STEPS + index + 1, epoch] for index in range(STEPS)]
        expected += [[hook, (epoch + 1) * STEPS, epoch] for hook in ("validation", "epoch")]
    assert [event[:3] for event in history.events] == expected
    assert history.events[-1][3] == result.quality.loss
    assert others == [(0, 0, 1, Path("run")), 4, 8, (False, result.quality.metrics["accuracy"])]


@pytest.mark.ci("validation-epoch-8", "none-step-6")
@pytest.mark.slow
@pytest.mark.parametrize("fails", ["step-6", "step-8", "epoch-8"])
@pytest.mark.parametrize("held_out", ["validation", "none"])
def test_a_failing_hook_loses_no_step_and_others_resume_exactly(held_out: str, fails: str) -> None:
    data = {"train": "data"} | ({} if held_out == "none" else {held_out: "data"})
    hook, step = fails.split("-")[0], int(fails.split("-")[1])
    unbroken, resumed = History(), History()
    train(unbroken, output="unbroken", data=data)
    with raises(ConfigError, setting="train.callbacks", match="raise KeyError") as caught:
        train(History(), History((hook, step)), data=data)
    assert "History-2" in caught.value.where and newest().meta.step == step
    train(resumed, data=data)
    assert resumed.events == unbroken.events
    assert_same_weights("run", "unbroken")


@pytest.mark.ci("allreduce")
@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["allreduce", "zero", "local_sgd", "hogwild"])
def test_a_stop_is_final_until_the_run_is_extended(strategy: str) -> None:
    stop = Hooks(on_step_end=lambda run: run.step == 6 and run.stop())
    for _ in range(2):
        result = train(stop, sync=strategy)
        assert (result.steps, result.stopped) == (8 if strategy == "hogwild" else 6, False)
    assert "loss" in newest().meta.metrics
    assert train(stop, sync=strategy, epochs=4).steps == 4 * STEPS


@pytest.mark.ci
def test_a_named_callback_adds_the_metric_that_selects_the_best(capsys: Any) -> None:
    Path("project").mkdir()
    Path("project/log.py").write_text(LOG)
    Path("project/run.toml").write_text(
        '[data]\ntrain = "data"\nvalidation = "data"\n[model]\nname = "mlp"\n[task]\n'
        'best = "lateness"\n[train]\nepochs = 3\nglobal_batch = 8\noutput = "run"\n'
        'callbacks = [{ name = "log.py:Log", file = "last" }]\n'
    )
    assert main(["train", "project/run.toml"]) == 1  # the name shows no direction
    assert "task.maximize" in capsys.readouterr().err and not Path("run/last").exists()
    assert main(["train", "project/run.toml", "--set", "task.maximize=[]"]) == 0
    assert Path("run/last").read_text() == "12"
    assert read_checkpoint(Path("run/checkpoints/best.h5")).meta.step == 2 * STEPS
    # Nothing that reads the run needs the callback.
    Path("project/log.py").write_text("raise SystemExit(3)")
    run = mpidl.load("run")
    assert run.metrics["lateness"] == [1, 0, 1] and "callbacks" not in run.settings["train"]
    for command in (["evaluate", "run"], ["report", "run"]):
        assert main(command) == 0
    assert Path("executed").read_text() == "x"


def test_a_surviving_rank_keeps_its_state_before_the_first_checkpoint() -> None:
    tree = {"data": {"train": "data"}, "model": {"name": "mlp"}, "train": {"global_batch": 8}}
    before, after = History(), History()
    before.events.append(1)
    state = None
    for callback in (before, after):
        trainer = Trainer(build_config(tree, "test"), observers=[], callbacks=[callback])
        trainer.prepare()
        trainer.start(state)
        _, state = trainer.saver.select_replica(trainer.position, trainer.parts.steps)
        trainer.close()
    assert after.events == [1]


def test_stored_settings_cannot_name_callbacks() -> None:
    from mpidl.base.usercode.allowed import distrust

    tree = {"data": {"train": "data"}, "train": {"callbacks": ["os:abort", "mlflow"], "seed": 1}}
    assert build_config(distrust(tree), "stored").train.callbacks == ()


@pytest.mark.ci
def test_fit_takes_objects_and_names() -> None:
    Path("log.py").write_text(LOG)
    hooks = Hooks(on_step_end=lambda run: run.step == 3 and run.log("third", np.float32(2)))
    callbacks = [hooks, "log.py:Log"]
    run = mpidl.fit("data", model="mlp", epochs=2, batch_size=8, test=None, callbacks=callbacks)
    assert run.metrics["lateness"] == [1, 0] and run.metrics["third"] == [2, None]
    history = History()
    run.fit(epochs=1, callbacks=[history])
    assert [event[1] for event in history.events] == [9, 10, 11, 12, 12]


def test_a_metric_can_be_maximized() -> None:
    hooks = Hooks(on_validation_end=lambda run: run.log("skill", -abs(run.epoch - 1)))
    task = {"best": "skill", "maximize": ["skill"]}
    assert train(hooks, epochs=9, task=task, train={"patience": 2}).epochs == 4
    assert read_checkpoint(Path("run/checkpoints/best.h5")).meta.step == 2 * STEPS


@pytest.mark.slow
def test_hooks_see_each_step_on_a_gpu(gpu_ops: Any) -> None:
    histories = {"numpy": History(), "cupy": History()}
    for name, history in histories.items():
        stop = Hooks(on_step_end=lambda run: run.step == 6 and run.stop())
        train(history, stop, output=name, backend={"name": name})
    for expected, event in zip(*(history.events for history in histories.values()), strict=True):
        assert event[:3] == expected[:3] and event[3] == pytest.approx(expected[3], rel=1e-4)


@pytest.mark.slow
def test_zero_3_has_no_whole_module() -> None:
    pytest.importorskip("torch")
    Path("net.py").write_text(NET)
    hooks = Hooks(on_train_start=lambda run: run.module)
    with raises(ConfigError, setting="train.callbacks", match="stage 3"):
        train(hooks, model={"name": "net.py:Job"}, sync={"strategy": "zero", "stage": 3})


def test_a_missing_best_metric_is_reported_after_a_checkpoint() -> None:
    with raises(ConfigError, setting="task.best", match="nmad"):
        train(History(), task={"best": "nmad", "maximize": []})
    assert newest().meta.step == STEPS and not Path("run/checkpoints/best.h5").exists()


@pytest.mark.core(
    "callback0-on_epoch_ended",
    "callback1-step_end",
    "callback2-on_train_start",
    "callback3-one argument",
)
@pytest.mark.ci
@pytest.mark.parametrize(
    ("callback", "term"),
    [
        (type("A", (), {"on_epoch_ended": lambda self, run: None})(), "on_epoch_ended"),
        (type("A", (History,), {"step_end": lambda self, run: None})(), "step_end"),
        (type("A", (), {"after_epoch": lambda self, run: None})(), "on_train_start"),
        (Hooks(on_train_end=lambda trainer, module: None), "one argument"),
        (Hooks(on_train_end=print, state_dict=dict), "load_state_dict"),
        (Hooks(on_train_end=print, state_dict=object, load_state_dict=print), "state_dict"),
        (Hooks(on_train_start=lambda run: run.log("step", 1)), "in use"),
        (Hooks(on_train_start=lambda run: run.module), "PyTorch"),
        (History, "class"),
    ],
)
def test_an_invalid_callback_is_rejected_before_the_first_step(callback: Any, term: str) -> None:
    with raises(ConfigError, setting="train.callbacks", match=term):
        train(callback)
    assert not list_checkpoints(Path("run/checkpoints"))


@pytest.mark.core("entries0-mlflow", "entries2-missing.py", "entries3-once")
@pytest.mark.ci
@pytest.mark.parametrize(
    ("entries", "term"),
    [
        (["mlfow"], "mlflow"),
        ([{"file": "a"}], "name"),
        (["missing.py:Log"], "missing.py"),
        (["wandb", "wandb"], "once"),
        ([{"name": "wandb", "projekt": "a"}], "projekt"),
        ([{"name": "mlflow", "tracking_uri": "postgresql://a:b@localhost/db"}], "password"),
        ([{"name": "log.py:Log", "fiel": "a"}], "fiel"),
    ],
)
def test_invalid_entries_are_rejected(entries: list[Any], term: str) -> None:
    Path("log.py").write_text(LOG)
    with pytest.raises(ConfigError, match=term) as caught:
        train(train={"callbacks": entries})
    assert caught.value.setting.startswith("train.callbacks")


def test_states_keep_their_types() -> None:
    torch = pytest.importorskip("torch")
    for state in ({"a": [1, 2.5, None], 3: b"x"}, {"a": (1, 2**70), "b": {np.float32(1)}}):
        assert repr(decode_callback_state(encode_callback_state(state, "A"), "A")) == repr(state)
    restored = decode_callback_state(encode_callback_state([torch.arange(3)], "A"), "A")
    assert torch.equal(restored[0], torch.arange(3))


@pytest.mark.ci("Counting")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Job", "Counting", "Net", "Job-ema", "Counting-gpu"])
def test_the_module_is_a_current_copy(kind: str, request: pytest.FixtureRequest) -> None:
    torch = pytest.importorskip("torch")
    Path("net.py").write_text(NET)
    model = {
        "name": f"net.py:{kind.split('-')[0]}",
        "kernels": "mpidl" if kind == "Net" else "pytorch",
    }
    settings = {"model": model, "data": {"train": "data"}, "optim": {"ema": 0.5 * ("ema" in kind)}}
    if "gpu" in kind:
        settings["backend"] = {"name": request.getfixturevalue("torch_backend")}
    x, outputs = torch.rand(5, 3), []

    def meddle(run: Any) -> None:
        outputs.append(run.module(x).detach())
        module = copy.deepcopy(run.module)
        module.train()(torch.randn(5, 3)).sum().backward()
        torch.optim.SGD(module.parameters(), 1).step()
        torch.set_grad_enabled(False)

    train(output="plain", epochs=2, **settings)
    train(Hooks(on_step_end=meddle, on_epoch_end=meddle), epochs=2, **settings)
    assert_same_weights("run", "plain")
    assert torch.equal(outputs[-1], mpidl.load("plain").module(x))
    losses = [[r["loss"] for r in read_metrics(Path(n, "metrics.jsonl"))] for n in ("run", "plain")]
    assert losses[0] == losses[1]
