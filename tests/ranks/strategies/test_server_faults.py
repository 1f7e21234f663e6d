"""Simulated faults happen on a parameter server, which runs no steps itself."""

import pytest

import mpidl
from mpidl.comm import phases
from mpidl.comm.fault import injection
from mpidl.config import build_config
from tests.support.training.final_test import folder  # noqa: F401

pytestmark = [pytest.mark.mpi, pytest.mark.ci, pytest.mark.ranks(3)]


@pytest.mark.parametrize("strategy", ["parameter_server", "one_sided_server"])
def test_a_fault_within_an_epoch(context, folder, tmp_path, monkeypatch, strategy):
    steps = []
    monkeypatch.setattr(injection, "fail", lambda: steps.append(phases.current()[1]))
    tree = {
        "data": {"train": f"{folder}/train"},
        "model": {"name": "mlp", "hidden": [8]},
        "sync": {"strategy": strategy},
        "train": {"epochs": 1, "global_batch": 4, "output": f"{folder}/{strategy}"},
    }
    trainer = mpidl.Trainer(build_config(tree, "test"), context, observers=[])
    trainer.prepare()
    faults = injection.parse("error:2@step=3 error:2@reduce=4 error:2@step=9999", context.size)
    injector = injection.Injector(faults, context.rank, tmp_path)
    try:
        trainer.run()
    finally:
        injector.close()
        trainer.close()
    if context.rank != 2:
        assert not steps
    elif strategy == "parameter_server":
        assert steps == [3, 4]
    else:  # this server polls
        assert len(steps) == 2 and steps[0] >= 3 and steps[1] >= 4
