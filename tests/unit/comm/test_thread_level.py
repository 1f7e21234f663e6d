"""A setting of the thread level takes effect, or a note names it."""

from types import SimpleNamespace

import pytest

from mpidl.comm.thread_level import list_level_notes

OWN, RC = "MPIDL_THREAD_LEVEL", "MPI4PY_RC_THREAD_LEVEL"


@pytest.mark.usefixtures("context")
@pytest.mark.parametrize(
    ("variables", "granted", "has_requested", "expected"),
    [
        ({}, 3, True, []),
        ({}, 1, False, []),
        ({OWN: "multiple"}, 3, True, []),
        ({OWN: "funneled"}, 1, True, ["without"]),
        ({OWN: "funneled", RC: "funneled"}, 1, True, ["without"]),
        ({OWN: "funneled", RC: "multiple"}, 1, True, ["without", f"overrides {RC}=multiple"]),
        ({OWN: "funneled"}, 3, True, ["granted"]),
        ({OWN: "funneled"}, 3, False, ["no effect"]),
        ({RC: "funneled"}, 3, True, [f"overrides {RC}=funneled"]),
        ({RC: "funneled"}, 1, False, []),
        ({"MPI4PY_RC_THREADS": "Off"}, 3, True, ["overrides MPI4PY_RC_THREADS=Off"]),
    ],
)
def test_notes(variables, granted, has_requested, expected, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    library = SimpleNamespace(THREAD_FUNNELED=1, THREAD_MULTIPLE=3, Query_thread=lambda: granted)
    notes = list_level_notes(library, has_requested=has_requested)
    assert all(text in note for text, note in zip(expected, notes, strict=True))
