"""Keeps the stop requests and signal handlers of one test from reaching the next."""

import pytest

from mpidl.fleet.stopping import Stops, stops


def forget_signals():
    for request in stops._signals, stops._deferred:
        if request is not None:
            request.close()
    vars(stops).update(vars(Stops()) | {"poll": stops.poll})


@pytest.fixture(autouse=True)
def restart(monkeypatch):
    """Return a function that forgets the signals, as a new process does."""
    for name, value in (vars(Stops()) | {"poll": stops.poll}).items():
        monkeypatch.setattr(stops, name, value)
    yield forget_signals
    forget_signals()
