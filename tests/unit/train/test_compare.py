"""`mpidl compare`: what its command line means."""

from __future__ import annotations

import pytest

from mpidl.errors import ConfigError
from mpidl.train.compare import split_specs
from tests.support.raising import raises


def test_strategies_are_separated_as_people_write_them() -> None:
    assert [spec.strategy for spec in split_specs("zero,gossip")] == ["zero", "gossip"]
    (first, second) = split_specs("zero; gossip:graph=ring,period=2")
    assert first.overrides == ("sync.strategy=zero",)
    assert second.overrides == ("sync.strategy=gossip", "sync.graph=ring", "sync.period=2")


@pytest.mark.parametrize("text", ["", " ", ","])
def test_nothing_to_compare_is_refused(text: str) -> None:
    with raises(ConfigError, option="--strategies"):
        split_specs(text)
