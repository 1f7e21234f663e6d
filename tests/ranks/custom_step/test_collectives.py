"""A step that repeats the one before saves collectives; any other step is still exact."""

from collections import defaultdict

import numpy as np
import pytest

pytest.importorskip("torch")

from mpidl.collectives import all_reduce
from mpidl.comm import phases
from mpidl.errors import MpidlError
from tests.ranks.custom_step import runs
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3), pytest.mark.slow]
LAYOUTS = {
    "one": {"train": {"micro_batches": 1}},
    "several": {"train": {"micro_batches": 6}},
    "overlap": {"train": {"micro_batches": 6}, "sync": {"overlap": "layers", "bucket_mib": 1e-5}},
    "zero": {"train": {"micro_batches": 1}, "sync": {"strategy": "zero", "stage": 2}},
}
UNVALIDATED = {"data": {"validation": None}}


@pytest.mark.ci("one-Mean-1")
@pytest.mark.parametrize(("module", "expected"), [("Mean", 1), ("Forces", 2)])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_collectives_of_a_repeated_step(train, monkeypatch, layout, module, expected):
    names = defaultdict(list)

    def recorded(array, **options):
        names[phases.current()[1]].append(options["name"])
        all_reduce(array, **options)

    monkeypatch.setattr("mpidl.assembly.custom.forward.all_reduce", recorded)
    monkeypatch.setattr("mpidl.train.step.dynamic_parameters.all_reduce", recorded)
    train(module, **LAYOUTS[layout], **UNVALIDATED).check_against_pytorch()
    assert len(names[2]) == len(names[5]) == expected, names


@pytest.mark.ci("overlap")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_steps_that_differ_from_the_one_before(train, layout):
    run = train("Changing", **LAYOUTS[layout], **UNVALIDATED)
    run.check_against_pytorch()
    for (_, metrics), rows in zip(run.steps, runs.global_batches(), strict=True):
        assert metrics == pytest.approx({"id": np.mean(rows)} | ({"rare": 1} if 5 in rows else {}))


@pytest.mark.ci("several-raises")
@pytest.mark.parametrize("fault", ["raises", "diverges"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_late_fault_of_one_rank_reaches_all(train, layout, fault):
    with raises(MpidlError, match="a bad sample" if fault == "raises" else "number of terms"):
        train("Changing", model={"fault": fault}, **LAYOUTS[layout], **UNVALIDATED)
