"""A model without stored grids takes the names of equally long axes from its training data."""

from types import SimpleNamespace

import pytest

from mpidl.errors import DataError
from mpidl.migrations.recovery import inputs
from mpidl.task.spec import FieldSpec, InputSpec, TargetSpec


def plan_of(shape, axes="y,x"):
    return SimpleNamespace(files=SimpleNamespace(axes=axes, shapes={"a": (3,), "u": shape}))


@pytest.mark.parametrize(
    ("plan", "grids", "jobs", "is_read"),
    [
        (plan_of((4, 4)), None, 2, True),
        (plan_of((4, 4)), None, 0, False),
        (plan_of((4, 4)), "stored", 2, False),
        (plan_of((4, 5)), None, 2, False),
        (plan_of((4, 4), axes=""), None, 2, False),
        (None, None, 2, False),
    ],
)
def test_only_ambiguous_axes_are_looked_up(plan, grids, jobs, is_read, context, monkeypatch):
    def load_manifest(path):
        if path.name == "deleted":
            raise DataError("is missing", remedy="none")
        return SimpleNamespace(plan=None if path.name == "other" else plan)

    def find_grids(path, manifest):
        return SimpleNamespace(fields={"u": SimpleNamespace(names=(path.name, "x"))})

    monkeypatch.setattr(inputs, "load_manifest", load_manifest)
    monkeypatch.setattr(inputs, "find_grids", find_grids)
    origins = [SimpleNamespace(data=data) for data in (["old"], ["deleted", "other", "last"])]
    spec = InputSpec("regression", (), TargetSpec(), plan=plan, grids=grids)
    result = inputs.with_dimension_names(spec, SimpleNamespace(origins=origins[:jobs]), context)
    assert result.dimension_names == {"u": ("last", "x")} if is_read else result is spec


@pytest.mark.parametrize(
    ("plan", "missing", "keys", "expected"),
    [
        (None, True, ["plan"], inputs.OPEN),
        (None, True, [], None),
        (None, False, ["plan"], None),
        ("stored", True, ["plan"], "stored"),
    ],
)
def test_only_an_imputing_model_of_0_3_gets_an_empty_plan(
    plan, missing, keys, expected, monkeypatch
):
    feature = FieldSpec("x", (1,), missing=(0.0,) * missing)
    spec = InputSpec("regression", (feature,), TargetSpec(), plan=plan)
    monkeypatch.setattr(inputs, "read_input_spec", lambda *arguments: spec)
    assert inputs.read_trained_spec(SimpleNamespace(inputs=keys), "a.h5").plan == expected
