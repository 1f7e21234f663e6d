"""Save and restore the state of gradient compressors and synchronization strategies."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mpidl.optim import RunState


def _identity(exchange: Any) -> list[Any]:
    """Return the settings and buffer layout that must match for a saved state to be loaded."""
    compressor = getattr(getattr(exchange.settings.options, "compression", None), "name", "none")
    slots = exchange.parameters.slots.values() if exchange.parameters is not None else ()
    return [exchange.settings.strategy, compressor, [slot.stop - slot.start for slot in slots]]


def capture(exchanges: Sequence[Any]) -> list[dict[str, Any]]:
    """Return the checkpoint state of each `GradientExchange`, such as compressor residuals."""
    states = [exchange.state() for exchange in exchanges]
    return [
        {"identity": _identity(exchange), "shared": state.shared, "local": state.own}
        for exchange, state in zip(exchanges, states, strict=True)
    ]


def restart(exchanges: Sequence[Any]) -> None:
    """Rebuild the gradient buffers and restart the strategies after a restore. Collective."""
    for exchange in exchanges:
        exchange.refresh()
        if exchange.strategy is not None and exchange.strategy.averages_locally:
            exchange.strategy.start()


def load(exchanges: Sequence[Any], saved: list[dict[str, Any]], *, same_ranks: bool) -> list[str]:
    """Load the states that `capture` returned. Call `restart` first.

    Returns:
        The names of the saved states that could not be restored.
    """
    unused: list[str] = []
    for index, entry in enumerate(saved):
        state = RunState(entry["shared"], entry["local"])
        if not same_ranks:
            unused += [name for name in state.own if name not in state.shared]
            state.own = {}
        if index < len(exchanges) and _identity(exchanges[index]) == entry["identity"]:
            exchanges[index].load_state(state)
        unused += state.names()
    return list(dict.fromkeys(name.split(":")[0] for name in unused))
