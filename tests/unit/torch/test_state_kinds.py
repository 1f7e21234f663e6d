"""Every kind of module state survives `mpidl train`, `State`, `save_model` and `mpidl check`."""

import itertools
import json
import threading
from types import SimpleNamespace

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.errors import CheckpointError, ConfigError
from mpidl.launch import identity
from tests.support.pytorch.restarts import restart  # noqa: F401

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.adapter.tracking.attributes import Attributes  # noqa: E402
from mpidl.torch.trainers.local import LocalState  # noqa: E402
from tests.unit.torch import state_kinds  # noqa: E402
from tests.unit.torch.state_kinds import KINDS, Net, Number, Record  # noqa: E402

X, Y = state_kinds.samples().tensors
SETTINGS = f"""
[data]
train = "data"
[model]
name = "{state_kinds.__file__}:Net"
[train]
output = "run"
epochs = 2
global_batch = 4
micro_batches = 1
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


@pytest.fixture
def settings(tmp_path):
    np.savez("raw.npz", x=X.numpy(), y=Y.numpy())
    assert main(["shard", "raw.npz", "--label=y", "--real-labels", "--out=data"]) == 0
    (tmp_path / "run.toml").write_text(SETTINGS)
    return "run.toml"


def advanced(steps, module=None):
    module = module or Net()
    for _ in range(steps):
        module.train()(X)
    return module


def assert_state_after(steps, outputs):
    """Compare each kind of state with a plain PyTorch module after so many training passes."""
    initial, expected = (advanced(n).eval()(X)[0].detach().numpy() for n in (0, steps))
    assert not np.isclose(initial, expected).any()
    is_restored = np.isclose(np.asarray(outputs[0].tolist()), expected, atol=1e-6)
    assert list(itertools.compress(KINDS, ~is_restored)) == []


@pytest.mark.slow
def test_a_resumed_run_has_every_kind(settings, capfd):
    assert main(["train", settings, "--set", "train.max_steps=1"]) == 0
    assert main(["train", settings, "--resume"]) == 0
    assert "be saved" not in capfd.readouterr().err
    assert_state_after(4, mpidl.load("run").predict(X))


def test_state_restores_every_kind(capfd):
    for job in range(2):
        state = hvd.State("state", model=Net())
        assert state.restore() == bool(job)
        outputs = advanced(2, state.model).eval()(X)
        state.commit()
        del state
    assert "warning" not in capfd.readouterr().err
    assert_state_after(4, outputs)


@pytest.mark.ci
def test_a_saved_model_has_every_kind():
    hvd.save_model("saved", advanced(3), X, Y, model=f"{state_kinds.__file__}:Net")
    assert_state_after(3, mpidl.load("saved").predict(X))


@pytest.mark.slow
def test_check_passes_with_every_kind(settings, capsys):
    assert main(["check", settings, "--json"]) == 0
    checks = json.loads(capsys.readouterr().out.splitlines()[-1])["checks"]
    assert checks["resume"]["status"] == checks["reload"]["status"] == "passed"


def test_checkpoints_hold_a_list_of_dataclasses_that_has_grown():
    first, second = (SimpleNamespace(records=[Record()]) for _ in range(2))
    tracked, records = Attributes(first), second.records
    first.records.append(Record(4))
    Attributes(second).restore(tracked.changes())
    assert records == second.records == [Record(), Record(4)]


def test_state_names_what_it_cannot_restore():
    model = torch.nn.Identity()
    model.ticks, model.activation, model.pair = itertools.count(), torch.relu, (threading.Lock(), 0)
    with pytest.raises(CheckpointError, match="options"):
        hvd.State("state", model=model, options={"lock": threading.Lock()})
    names = ["model.ticks", "model.activation", "model.pair"]
    states = [hvd.State(str(count), model=model, ignore=names[:count]) for count in range(4)]
    assert states[0].commit()  # nothing has changed yet
    model.activation, model.pair = torch.tanh, (model.pair[0], next(model.ticks) + 1)
    for state, name in zip(states, names, strict=False):
        with pytest.raises(CheckpointError, match=name):
            state.commit()
    assert states[3].commit()


def test_subclasses_of_numbers_are_saved_and_edited_ones_are_kept():
    def build(rate):
        model = torch.nn.Linear(2, 1)
        model.gain, model.options = Number(2), {"rate": Number(rate), "steps": 0}
        optimizer = torch.optim.SGD(model.parameters(), Number(rate))
        return hvd.State("state", model=model, optimizer=optimizer)

    state = build(0.5)
    state.model.options["steps"] = 3
    state.commit()
    del state
    state = build(0.25)
    assert state.restore() and state.optimizer.param_groups[0]["lr"] == 0.25
    assert state.model.options == {"rate": 0.25, "steps": 3} and type(state.model.gain) is Number


COUNTING = """
import itertools
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear({}, {})
        self.idle, self.ticks = itertools.count(), itertools.count()

    def forward(self, x):
        return self.linear(x) * (1 + next(self.ticks) % 2 if self.training else 1)
"""


@pytest.mark.ci
def test_a_run_stops_for_an_iterator_that_advances(settings, tmp_path, capfd):
    (tmp_path / "counting.py").write_text(COUNTING.format(X.shape[1], Y.shape[1]))
    command = ["train", settings, "--set", "model.name=counting.py:Net"]
    assert main(command) != 0
    assert 'checkpoint.ignore = ["ticks"]' in capfd.readouterr().err
    assert not list(tmp_path.glob("run/checkpoints/*.h5"))
    assert main([*command, "--set", 'checkpoint.ignore=["ticks"]']) == 0


def test_an_edited_rate_is_kept_and_a_drawn_one_is_restored():
    def build(rate):
        model = torch.nn.Dropout(rate)
        model.drawn = float(torch.rand(1))
        return hvd.State("state", model=model)

    state = build(0.5)
    state.commit()
    drawn = state.model.drawn
    state = build(0.25)
    assert state.restore() and (state.model.p, state.model.drawn) == (0.25, drawn)


@pytest.mark.usefixtures("restart")
@pytest.mark.parametrize("uses_loop", [False, True])
@pytest.mark.parametrize("answer", ["none", "same code", "ignore", "accept", "assign"])
def test_an_attribute_that_an_edited_script_changes_needs_a_decision(
    monkeypatch, answer, uses_loop
):
    def train(code, top, epochs, assigns=False, **options):
        identity.identify_process(["train.py"], {"train.py": code})
        model = torch.nn.Linear(1, 1)
        model.top = top
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        options |= {} if uses_loop else {"optimizer": optimizer}
        state = hvd.State("state", model=model, **options)
        state.restore()
        if assigns:
            model.top = top
        for _ in state.loop(range(epochs)) if uses_loop else [0]:
            optimizer.step()
        state.commit()
        return model.top

    monkeypatch.setattr(identity, "_command", None)
    monkeypatch.setattr(identity, "_recorded", set())
    train(b"top = 3", 3, 1)
    monkeypatch.setenv("MPIDL_ACCEPT_RESTART", str(int(answer == "accept")))
    if answer == "none":
        with pytest.raises(ConfigError, match=r'ignore=\["model.top"\]'):
            train(b"top = 5", 5, 2)
    else:
        code = b"top = 3" if answer == "same code" else b"top = 5"  # then it may be a random draw
        top = train(code, 5, 2, answer == "assign", ignore=["model.top"] * (answer == "ignore"))
        assert top == (5 if answer in ("ignore", "assign") else 3)


def test_a_callback_stops_for_an_edited_attribute():
    def restore(ignore, is_edited):
        module.top = 5
        LocalState(module, print, ignore).restore(saved, is_edited=is_edited)
        return module.top

    module = torch.nn.Identity()
    module.top = 3
    saved = LocalState(module, print, ()).capture()
    assert (restore((), False), restore("model.top", True)) == (3, 5)
    with pytest.raises(ConfigError, match=r"model\.top"):
        restore((), True)


@pytest.mark.ci
def test_a_private_run_stops_for_a_buffer_that_records_samples(settings, tmp_path, capfd):
    code = COUNTING.replace(
        "self.idle,", 'self.register_buffer("peak", torch.zeros(())); self.idle,'
    )
    code = code.replace(
        "return self.linear(x) *", "self.peak.copy_(x.max()); return self.linear(x) #"
    )
    (tmp_path / "counting.py").write_text(code.format(X.shape[1], Y.shape[1]))
    options = "model.name=counting.py:Net", "privacy.clip=1.0", "privacy.noise=1.0"
    command = ["train", settings, *(f"--set={option}" for option in options)]
    assert main(command) != 0
    assert 'checkpoint.ignore = ["peak"]' in capfd.readouterr().err
    assert not list(tmp_path.glob("run/checkpoints/*.h5"))
    assert main([*command, "--overwrite", "--set", 'checkpoint.ignore=["peak"]']) == 0


def test_a_callback_stops_for_an_iterator_unless_it_is_ignored():
    module = torch.nn.Identity()
    module.ticks = itertools.count()
    strict, lenient = (LocalState(module, print, names) for names in ((), ["model.ticks"]))
    next(module.ticks)
    lenient.require_savable()
    with pytest.raises(CheckpointError, match=r"model\.ticks"):
        strict.require_savable()
