"""The facts about their inputs that stored datasets and checkpoints get when they are opened."""

import msgspec
import pytest

from mpidl.data.schema.plan import ReadingPlan
from mpidl.migrations.grids_14 import add_by_position
from mpidl.migrations.reading_plans import mark_checkpoint, mark_manifest


def is_undecoded(owner):
    return msgspec.convert(owner["plan"], ReadingPlan).undecoded


@pytest.mark.parametrize(
    ("release", "plan", "expected"),
    [
        ("0.3.0", {}, True),
        ("0.9.0", {}, True),
        ("0.10.0", {}, False),
        ("0.14.0", {"up_to_0_9": True}, True),
    ],
)
def test_the_release_decides_how_a_plan_reads(release, plan, expected):
    assert is_undecoded(mark_manifest({"release": release, "plan": plan})) == expected
    checkpoint = mark_checkpoint({"release": release, "inputs": {"plan": plan}})
    assert is_undecoded(checkpoint["inputs"]) == expected


def test_a_later_run_on_an_old_dataset_keeps_its_reading():
    stored = {"release": "0.12.0", "inputs": {"plan": {}, "has_former_plan": True}}
    assert is_undecoded(mark_checkpoint(stored)["inputs"])


def test_an_absent_plan_stays_absent():
    assert mark_manifest({"plan": None}) == {"plan": None}
    assert mark_checkpoint({"inputs": {}}) == {"inputs": {}}


@pytest.mark.parametrize("data", [{}, {"by_position": False}, {"by_position": True}])
def test_the_grids_get_by_position(data):
    migrated = add_by_position({"config": {"data": data}, "inputs": {"grids": {"step": 1.0}}})
    assert migrated["inputs"]["grids"].get("by_position", False) == data.get("by_position", False)
    assert add_by_position({"config": {"data": data}, "inputs": {}})["inputs"] == {}
