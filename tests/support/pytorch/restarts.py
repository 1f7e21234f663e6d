"""Simulates the kill and restart of a custom loop."""

import pytest

from mpidl.fleet.stopping import Stops, stops

pytest.importorskip("torch")


class Killed(Exception):
    pass


@pytest.fixture(autouse=True)
def restart(monkeypatch):
    """Return a function that forgets the signals, as a new process does."""

    def forget():
        if stops._signals is not None:
            stops._signals.close()
        vars(stops).update(vars(Stops()) | {"poll": stops.poll})

    for name, value in (vars(Stops()) | {"poll": stops.poll}).items():
        monkeypatch.setattr(stops, name, value)
    yield forget
    forget()
