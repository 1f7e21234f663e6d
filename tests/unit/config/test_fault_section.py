"""What a run that survives lost ranks cannot have."""

from __future__ import annotations

import pytest

from mpidl.config import build_config
from mpidl.errors import ConfigError
from tests.support.raising import raises


def test_strategies_that_send_messages_survive() -> None:
    tree = {"data": {"train": "x"}, "fault": {"mode": "shrink"}, "sync": {"strategy": "zero"}}
    assert build_config(tree, "run.toml").fault.mode == "shrink"


@pytest.mark.parametrize(
    ("fault", "sync", "setting"),
    [
        ({"mode": "spare"}, {}, "fault.spares"),
        ({"mode": "shrink"}, {"strategy": "hogwild"}, "fault.mode"),
    ],
)
def test_what_cannot_work_is_refused(
    fault: dict[str, str], sync: dict[str, str], setting: str
) -> None:
    tree = {"data": {"train": "x"}, "fault": fault, "sync": sync}
    with raises(ConfigError, match=sync.get("strategy"), setting=setting):
        build_config(tree, "run.toml")
