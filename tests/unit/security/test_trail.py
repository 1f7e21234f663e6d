"""The audit trail from a result back to its source data, and the signatures of splits."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from mpidl import data, fleet, nn, optim
from mpidl.inference.jobs.watch import Watch
from mpidl.storage.operation import close_journals
from tests.support.security.commands import mpidl  # noqa: F401
from tests.unit.security.certified import new_ec, write_key

pytestmark = pytest.mark.ci
RUN = """
data = { train = "patients/train", validation = "patients/test" }
model = { name = "mlp", hidden = [4] }
train = { epochs = 1, global_batch = 16, output = "run", baselines = false }
"""


@pytest.fixture(autouse=True)
def audited(tmp_path, monkeypatch, mpidl):
    monkeypatch.chdir(tmp_path)
    write_key(tmp_path / "k.pem", new_ec())
    Path("site.toml").write_text(
        f'[security]\nidentity = "{tmp_path}/k.pem"\ntrusted = ["{tmp_path}/k.pub"]\n'
        f'audit.folder = "{tmp_path}/audit"'
    )
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))
    Path("run.toml").write_text(f'{RUN}stage.folder = "{tmp_path}"')
    x = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
    np.savez("all.npz", x=x, label=x.argmax(axis=1))
    np.save("new.npy", x[:5])
    mpidl("shard", "all.npz", "--split", "0.8,0.2", "--out", "patients")
    yield
    close_journals()


def path_to_source(history):
    """Return the actions of the nested events that lead to the sharding of all.npz."""
    path = []
    for event in history:
        path[event["depth"] :] = [event["action"]]
        if event["details"].get("source") == ["all.npz"]:
            return " ".join(path)
    return ""


def opened(history):
    return [Path(event["object"]) for event in history if event["action"] == "data.opened"]


def test_predictions_lead_to_staged_data(mpidl, tmp_path, monkeypatch):
    shutil.copytree("patients/train", "twin")  # leaves a copy that the next run reuses
    other = "--set", "data.train=twin", "--set", "train.output=other", "--set", "train.seed=5"
    mpidl("train", "run.toml", *other)
    mpidl("train", "run.toml")
    mpidl("predict", "run", "new.npy", "--out", "out.npz")
    history = mpidl("audit", "trace", "out.npz")["history"]
    trail = (
        "predict.started model.loaded checkpoint.saved train.started "
        "data.opened shard.written shard.started"
    )
    assert path_to_source(history) == f"predict.written {trail}"
    names = "patients/train", "patients/test", "new.npy"
    assert opened(history) == [tmp_path / name for name in names]
    reads = mpidl("audit", "show", "--only", "action=data.read")["records"]
    assert {Path(read["object"]).name for read in reads} == {"twin", "train", "test"}

    Path("inbox").mkdir()
    np.save("inbox/a.npy", np.ones((2, 4), "float32"))
    monkeypatch.setattr(Watch, "_stops", lambda watch, stop: watch.done + watch.failed > 0)
    mpidl("predict", "run", "--watch", "inbox", "--settle", "0")
    history = mpidl("audit", "trace", next(Path("inbox").glob("a.npy.*")))["history"]
    assert path_to_source(history) == f"predict.scored {trail}"
    assert history[0]["details"]["input"] == str(tmp_path / "inbox/a.npy")


def test_a_resumed_loop_leads_to_the_data_of_each_job(mpidl, tmp_path):
    fleet.init()
    for step, split in enumerate(["train", "test"], 1):
        model = nn.Model([nn.Dense(4)], (4,), fleet.create_ops("numpy"))
        with fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model) as sgd:
            sgd.resume("loop")
            data.Reader(f"patients/{split}").close()
            saved = sgd.save("loop", step=step)
        data.Reader("patients/test").close()  # too late to be an input
        close_journals()
    history = mpidl("audit", "trace", saved)["history"]
    assert opened(history) == [tmp_path / "patients/train", tmp_path / "patients/test"]
    assert "checkpoint.loaded checkpoint.saved" in path_to_source(history)


def test_one_command_signs_all_splits(mpidl):
    train = "train", "run.toml", "--set", "security.require_signatures=true"
    train += "--set", "security.sign_checkpoints=true", "--set", 'security.trusted=["k.pub"]'
    assert "sign patients/train" in mpidl("sign", "patients", "--out", "detached.sig")["error"]
    assert "patients/train: is not signed" in mpidl(*train, status=1)["error"]
    mpidl("sign", "patients/test")
    earlier = Path("patients/test/model.sig").read_bytes()
    mpidl("sign", "patients/train", "--out", "train.sig")
    assert "--splits" in mpidl("sign", "patients")["error"]
    mpidl("verify", "patients/train", "--signature", "train.sig")
    mpidl("sign", "patients", "--splits")
    assert Path("patients/test/model.sig").read_bytes() == earlier
    for folder in ("patients", "patients/train"):
        mpidl("verify", folder)
    mpidl(*train)
