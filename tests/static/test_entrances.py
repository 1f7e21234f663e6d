"""New input reaches a trained model only through `open_new` and `read_arrays`."""

import ast

import pytest

from tests.paths import ROOT
from tests.static.names import module_name
from tests.static.source_tree import parse, tracked

pytestmark = pytest.mark.static

ENTRANCE = "mpidl.inference.inputs.entrance"
STEP_READERS = "mpidl.inference.custom.as_trained"
IMPORTERS = {  # the modules that may import each lower reader
    "open_samples": {ENTRANCE},
    "follow_samples": {ENTRANCE},
    "open_table": {ENTRANCE},
    "open_step_arrays": {ENTRANCE},
    "open_as_trained": {STEP_READERS},
    "open_for_step": {STEP_READERS},
    "gather_fields": {"mpidl.inference.inputs.columns", "mpidl.serving.models.table"},
}


def test_the_lower_readers_have_no_other_callers():
    found = {name: set() for name in IMPORTERS}
    for path in tracked(".py"):
        if path.is_relative_to(ROOT / "mpidl"):
            for node in ast.walk(parse(path.read_text())):
                if isinstance(node, ast.ImportFrom) and ".tables" not in (node.module or ""):
                    for name in found.keys() & {alias.name for alias in node.names}:
                        found[name].add(module_name(path))
    assert found == IMPORTERS
