"""The strategies with which `fleet` loops are tested."""

from __future__ import annotations

from typing import Any

from mpidl.sync import STRATEGIES

CHOICES: list[tuple[str, dict[str, Any]]] = [
    *((name, {}) for name in STRATEGIES),
    ("zero", {"stage": 1}),
    ("zero", {"stage": 3}),
    ("local_sgd", {"steps": 4}),
    ("gossip", {"graph": "ring"}),
    ("async_gossip", {"graph": "random"}),
    ("parameter_server", {"staleness": 2}),
]
