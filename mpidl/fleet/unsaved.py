"""Finds state that changes within a loop, and that the loop's checkpoints would lack."""

from __future__ import annotations

import hashlib
import pickle
import threading
from collections.abc import Collection, Sequence

from mpidl.assembly.handbuilt.disclosure import list_unsaved_attributes
from mpidl.comm import phases
from mpidl.errors import ConfigError
from mpidl.fleet.network import LoopNetwork


def describe_exemption(name: str) -> str:
    """Return the remedy for state that a restart may lose."""
    return f'If a restart may reset it, give iterate_epochs ignore=["{name}"]'


def _fingerprint(value: object) -> bytes | str:
    try:
        return hashlib.sha256(pickle.dumps(value)).digest()
    except Exception:  # a user's object may raise anything
        return repr(value)


class UnsavedState(phases.LoopListener):
    """Watches other optimizers and the attributes of custom layers. It keeps no optimizer alive.

    Attributes:
        error: The first finding on this rank. The next save raises it on all ranks.
    """

    def __init__(self, networks: Sequence[LoopNetwork], ignored: Collection[str]) -> None:
        self.error: ConfigError | None = None
        self._ignored = ignored
        self._known = {id(network.optimizer) for network in networks}
        self._thread = threading.get_ident()  # of the loop; other threads may run their own
        self._has_stepped = False
        self._attributes = [
            (layer, name, _fingerprint(vars(layer)[name]))
            for network in networks
            for layer, name in list_unsaved_attributes(network.model)
            if f"{layer.name}.{name}" not in ignored
        ]

    def on_step(self, optimizer: object, lr: object, number: int | None) -> None:
        if optimizer is None or threading.get_ident() != self._thread:
            return
        if not self._has_stepped:
            self._has_stepped = True
            self.compare_layers()
        name = type(optimizer).__name__
        if id(optimizer) not in self._known and name not in self._ignored:
            self.error = self.error or ConfigError(
                f"another optimizer ({name}) has stepped within the loop, but the loop neither "
                "saves nor synchronizes its model",
                remedy='create the loop\'s optimizer with others={"NAME": OTHER_OPTIMIZER}. '
                + describe_exemption(name),
            )

    def compare_layers(self) -> None:
        """Set `error` if an attribute that cannot be saved has changed since the loop began."""
        for layer, name, before in self._attributes:
            if self.error is None and _fingerprint(vars(layer).get(name)) != before:
                path = f"{layer.name}.{name}"
                self.error = ConfigError(
                    f"{path} changes within the loop, but cannot be saved",
                    remedy=f"keep it as numbers or NumPy arrays. {describe_exemption(path)}",
                )
