"""The limit on the nesting of JSON."""

import json

import pytest

from mpidl.files import nesting


@pytest.mark.parametrize("block", [7, 1 << 18])
@pytest.mark.parametrize("depth", [nesting.MAX_DEPTH, nesting.MAX_DEPTH + 1])
def test_nesting_is_counted_outside_strings(monkeypatch, block, depth):
    monkeypatch.setattr(nesting, "_BLOCK", block)
    value = "[" * 200
    for _ in range(depth):
        value = {'"]\\': value}
    assert bool(nesting.find_nesting_problem(json.dumps(value).encode())) == (
        depth > nesting.MAX_DEPTH
    )
