"""Restarts of scripts with their own checkpoints: planted losses are named, and nothing else is."""

import copy
import gc
import pickle
from contextlib import ExitStack

import pytest

torch = pytest.importorskip("torch")

from mpidl.base.patches import replace  # noqa: E402
from mpidl.errors import CheckpointError  # noqa: E402
from mpidl.launch import observer  # noqa: E402
from mpidl.launch.verify import script, verifier  # noqa: E402
from mpidl.report.verification import read_verification, store_finding  # noqa: E402

optim, schedulers = torch.optim, torch.optim.lr_scheduler
SAVED = 6
pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler")


class Plain:
    """Adam with a scheduler. The subclasses are other correct scripts."""

    def __init__(self):
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
        self.parts = {"net": self.net, "optimizer": self.create_optimizer()}
        self.optimizer = self.parts["optimizer"]
        self.parts |= self.more_parts()

    def create_optimizer(self):
        return optim.Adam(self.net.parameters(), 0.1)

    def more_parts(self):
        return {"scheduler": schedulers.LambdaLR(self.optimizer, lambda step: 1 / (1 + step))}

    def loss(self):
        self.net.zero_grad()
        return self.net(torch.randn(3, 4)).square().mean()

    def step(self, number):
        self.loss().backward()
        self.optimizer.step()
        if "scheduler" in self.parts:
            self.parts["scheduler"].step()

    def save(self, path):
        torch.save({name: part.state_dict() for name, part in self.parts.items()}, path)

    def read(self, path):
        return torch.load(path)


class ManualRate(Plain):
    more_parts = dict

    def step(self, number):
        self.optimizer.param_groups[0]["lr"] = 0.01 * number
        super().step(number)


class WeightsOnly(ManualRate):
    def create_optimizer(self):
        return optim.SGD(self.net.parameters())

    def save(self, path):
        torch.save({"net": self.net.state_dict()}, path)


class Averaged(Plain):
    def save(self, path):
        trained = copy.deepcopy(self.net.state_dict())
        self.net[0].weight.data.mul_(0.9)
        torch.save(self.net.state_dict(), path.with_name("ema.pt"))
        self.net.load_state_dict(trained)
        super().save(path)


class Scaled(Plain):
    def more_parts(self):
        return {"scaler": torch.amp.GradScaler("cpu")}

    def step(self, number):
        scaler = self.parts["scaler"]
        scaler.scale(self.loss() * (torch.inf if number == SAVED else 1)).backward()
        scaler.step(self.optimizer)
        scaler.update()


class TwoOptimizers(Plain):
    def create_optimizer(self):
        return optim.Adam(self.net[0].parameters())

    def more_parts(self):
        return {"second": optim.Adam(self.net[1].parameters())}

    def step(self, number):
        super().step(number)
        self.parts["second"].step()


class Clipped(Plain):
    def step(self, number):
        self.net[0].weight.data.clamp_(-0.01, 0.01)
        super().step(number)


class Closure(Plain):
    more_parts = dict

    def create_optimizer(self):
        return optim.LBFGS(self.net.parameters(), 0.1, max_iter=2)

    def step(self, number):
        self.optimizer.step(lambda: (loss := self.loss()).backward() or loss.detach())


class Cyclic(Plain):
    def more_parts(self):
        return {"scheduler": schedulers.CosineAnnealingWarmRestarts(self.optimizer, SAVED + 1)}


class Stepwise(Plain):
    def more_parts(self):
        return {"scheduler": schedulers.StepLR(self.optimizer, 5)}


class Pickled(Plain):
    def save(self, path):
        path.write_bytes(pickle.dumps({n: part.state_dict() for n, part in self.parts.items()}))

    def read(self, path):
        return pickle.loads(path.read_bytes())


class Inspecting(Plain):
    def step(self, number):
        super().step(number)
        self.optimizer.state_dict()


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Return a function that runs steps as a job of `mpidl launch`, and returns its findings."""

    def run(kind, first, last, *, omit=(), seed=0, folder="run"):
        findings = []
        monkeypatch.setattr(verifier, "report_finding", lambda text, **_: findings.append(text))
        observer.begin_job(tmp_path / folder, {"name": "train.py", "arguments": []})
        torch.manual_seed(seed)
        with ExitStack() as patches:
            monkeypatch.setattr(replace, "_permanent", patches)
            verification = script.ScriptVerification(tmp_path / folder, 0)
            patches.callback(verifier._counters[-1][1].close)
            patches.callback(script.atexit.unregister, verification._note_exit)
            program = kind()
            saved = program.read(tmp_path / "last.pt") if first else {}
            for name in saved.keys() - set(omit):
                program.parts[name].load_state_dict(saved[name])
            for number in range(first, last):
                program.step(number)
                if number + 1 == SAVED:
                    program.save(tmp_path / "last.pt")
        return findings

    monkeypatch.setattr(script, "after_import", lambda *_: None)
    gc.freeze()  # hides the optimizers of other tests
    yield run
    gc.unfreeze()


# A job ends at its checkpoint after a signal, and later after a crash.
ENDS = pytest.mark.parametrize("end", [SAVED, SAVED + 3])


@ENDS
@pytest.mark.parametrize("kind", [Plain, WeightsOnly, *Plain.__subclasses__()])
def test_correct_script_gets_one_line_and_no_warning(job, kind, end):
    assert not job(kind, 0, end)
    (line,) = job(kind, SAVED, 12, seed=1)
    assert f"step {SAVED}:" in line and "match" in line and "NOT" not in line
    assert "not verified" not in line or end == SAVED


@ENDS
@pytest.mark.parametrize(
    ("kind", "omit", "lost"),
    [
        (Plain, ["net"], ": weights NOT"),
        (Plain, ["scheduler"], "schedule NOT"),
        (Plain, ["optimizer", "scheduler"], "rate NOT"),
        (Stepwise, ["scheduler"], "schedule NOT"),
        (ManualRate, ["optimizer"], ": optimizer NOT"),
        (WeightsOnly, ["net"], ": weights NOT"),
        (TwoOptimizers, ["second"], ": optimizer NOT"),
    ],
)
def test_planted_loss_stops_the_job(job, kind, omit, lost, end, monkeypatch):
    job(kind, 0, end)
    gc.freeze()
    with pytest.raises(CheckpointError, match=lost):
        job(kind, SAVED, 12, omit=omit, seed=1)
    gc.freeze()
    monkeypatch.setenv("MPIDL_ACCEPT_RESTART", "1")
    assert lost in job(kind, SAVED, 12, omit=omit, seed=1)[-1]


@pytest.mark.parametrize("seed", [0, 1])
def test_start_from_step_0_stops_the_job(job, seed):
    job(Plain, 0, SAVED)
    with pytest.raises(CheckpointError, match="step 0"):
        job(Plain, 0, 3, seed=seed)


def test_script_that_saves_no_optimizer_continues(job):
    class Partial(Plain):
        def save(self, path):
            torch.save({"net": self.net.state_dict()}, path)

    job(Partial, 0, SAVED + 3)
    gc.freeze()
    assert "NOT restored; weights match" in job(Partial, SAVED, 12, seed=1)[0]


def test_restart_without_a_fingerprint_is_not_verified(job, tmp_path):
    job(Plain, 0, SAVED)
    (tmp_path / "run" / script.NAME).write_text("{")
    assert "not verified" in job(Plain, SAVED, 8)[0]


def test_script_that_is_started_again_by_hand_is_verified_only_if_it_resumes(job):
    job(Plain, 0, SAVED, folder="train-20260101-000000")
    assert not job(Plain, 0, 2, folder="train-20260101-000001")
    assert "match" in job(Plain, SAVED, 8, folder="train-20260101-000002")[0]


@pytest.mark.ci
def test_error_in_a_fingerprint_does_not_end_the_job(job, monkeypatch):
    monkeypatch.setattr(verifier, "take_fingerprint", None)
    (line,) = job(Plain, 0, 9)
    assert "TypeError" in line


@pytest.mark.ci
def test_later_restart_does_not_hide_a_loss(tmp_path):
    for text in "fine", "lost", "good":
        store_finding(tmp_path, text, is_warning=text == "lost")
    assert read_verification(tmp_path).lines == ["warning: lost", "good"]
