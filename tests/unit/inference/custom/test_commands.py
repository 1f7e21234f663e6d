"""`init`, `submit`, `top`, `bundle` and `reproduce` with custom steps and datasets."""

from pathlib import Path

import pytest

from mpidl.cluster.checks import check_run
from mpidl.config import load_config
from mpidl.errors import ConfigError, DataError
from mpidl.report.runs import read_run_settings
from mpidl.report.status import _total_samples
from tests.raising import raises


@pytest.mark.parametrize("model", ["Energy", pytest.param("Alternating", marks=pytest.mark.full)])
def test_init_writes_a_job_that_trains(command, model):
    result = command(f"init data.py:Clouds --model job.py:{model} --out new.toml")
    assert result["parameters"] == 41
    command("train new.toml --set data.collate=data.py:collate --set train.epochs=2")
    assert _total_samples(read_run_settings(Path("runs/new"))) == 44


@pytest.mark.usefixtures("command")
def test_submit_checks_datasets_and_settings():
    def check(*settings, **options):
        return check_run(load_config("run.toml", settings), 2, print, **options)

    assert check() >= 3 * 4 * 41
    with raises(DataError, setting="data.validation", match="no such file"):
        check("data.validation_args.broken=true")
    assert check("data.validation_args.broken=true", reads_data=False)
    with raises(ConfigError, setting="data.train_args"):
        check("data.train_args.sizes=3")
    with raises(ConfigError, setting="loss.name"):
        check("loss.name=mse")
