"""`init`, `submit`, `top`, `bundle` and `reproduce` with custom steps and datasets."""

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

import mpidl
from mpidl.cluster.checks import check_run
from mpidl.config import load_config
from mpidl.errors import ConfigError, DataError
from mpidl.report.facts import read_run_settings
from mpidl.report.status import _total_samples
from tests.support.inference.config import CONFIG
from tests.support.raising import raises
from tests.unit.security.certified import new_ec

pytestmark = pytest.mark.slow

LIGHTNING = """
import lightning, torch

class Lit(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.head = torch.nn.Linear(1, 1)

    def training_step(self, batch, batch_idx):
        x = batch["energy"][:, None]
        loss = ((self.head(x) - 2 * x) ** 2).mean() / (1 + self.current_epoch)
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        x = batch["energy"][:, None]
        self.log("val_loss", ((self.head(x) - 2 * x) ** 2).mean() / (1 + self.current_epoch))

    def predict_step(self, batch, batch_idx):
        return {"batch": torch.full_like(batch["energy"], batch_idx)}

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.1)
"""


@pytest.mark.ci("Energy")
@pytest.mark.parametrize("model", ["Energy", "Alternating"])
def test_init_writes_a_job_that_trains(command, model):
    result = command(f"init data.py:Clouds --model job.py:{model} --out new.toml")
    assert result["parameters"] == 41
    command("train new.toml --set data.collate=data.py:collate --set train.epochs=2")
    assert _total_samples(read_run_settings(Path("runs/new"))) == 44


@pytest.mark.ci
@pytest.mark.usefixtures("command")
def test_submit_checks_datasets_and_settings():
    def check(*settings, **options):
        return check_run(load_config("run.toml", settings), 2, **options)

    assert check() >= 3 * 4 * 41
    with raises(DataError, setting="data.validation", match="unreadable"):
        check("data.validation_args.broken=true")
    assert check("data.validation_args.broken=true", reads_data=False)
    with raises(ConfigError, setting="data.train_args"):
        check("data.train_args.sizes=3")
    with raises(ConfigError, setting="loss.name"):
        check("loss.name=mse")


def test_lightning_module_is_checked_and_predicts(command):
    pytest.importorskip("lightning")
    Path("lit.py").write_text(LIGHTNING)
    Path("run.toml").write_text(CONFIG.replace('name = "adam"\nlr = 0.01\n', ""))
    settings = "run.toml --set model.name=lit.py:Lit"
    checks = command(f"check {settings}")["checks"]
    assert [name for name in checks if checks[name]["status"] != "passed"] == ["ranks"]
    command(f"train {settings}")
    run = mpidl.load("run")
    assert command("evaluate run")["loss"] == min(run.metrics["loss"])
    assert run.predict("data.py:Clouds")["batch"].tolist() == [index // 8 for index in range(22)]


def test_run_of_fit_keeps_its_collate_function(command):
    from tests.unit.inference.custom.jobs import Clouds, collate

    run = mpidl.fit(
        Clouds(40), model="job.py:Energy", epochs=1, data={"collate": collate}, output="fitted"
    )
    assert [len(rows) for rows in run.predict(Clouds(5))["forces"]] == [1, 2, 3, 4, 1]
    assert run.evaluate(Clouds(5))["samples"] == 5
    assert "--data" in command("evaluate fitted", fails=True)


def test_bundle_reproduces_the_run(command):
    key = new_ec()
    Path("key.pem").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    Path("key.pem").chmod(0o600)
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    Path("public.pem").write_bytes(public)
    command("train run.toml --set optim.ema=0.5")
    assert {path.name for path in Path("run/code").glob("*.py")} >= {"data.py", "job.py"}
    command("bundle run --identity key.pem")
    assert command("reproduce run/provenance.json --output again --trusted public.pem")["equal"]
