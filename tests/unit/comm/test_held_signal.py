"""After a run on some ranks, SIGUSR1 waits for the next run, unseen by the program."""

import signal

import pytest

from mpidl.comm import signals
from mpidl.comm.signals import StopRequest, hold_warning, replace_default_warning
from tests.jobs.helpers import wait_until


@pytest.fixture(autouse=True, params=["mpirun", "launch"])
def held(request, monkeypatch):
    monkeypatch.setattr(signals, "_is_holding", False)
    previous = signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    if request.param == "launch":
        replace_default_warning()
    hold_warning()
    yield
    signal.signal(signal.SIGUSR1, previous)


def is_stopped(signals_during=0):
    request = StopRequest()
    request.install_if_default()
    for _ in range(signals_during):
        signal.raise_signal(signal.SIGUSR1)
    request.close()
    return request.stop_requested


def test_each_signal_stops_one_run():
    assert not is_stopped()
    for _ in range(2):
        signal.raise_signal(signal.SIGUSR1)
        signal.raise_signal(signal.SIGUSR1)
        hold_warning()  # as the next call of `fit` does
        assert is_stopped()
        assert not is_stopped()
    assert is_stopped(signals_during=1)
    assert not is_stopped()


def test_a_program_finds_the_default_handler_and_replaces_it():
    is_stopped()
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL
    caught = []
    signal.signal(signal.SIGUSR1, lambda number, frame: caught.append(number))
    hold_warning()
    signal.raise_signal(signal.SIGUSR1)
    assert caught and not is_stopped()


def test_ignoring_the_signal_is_no_stop():
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    with StopRequest.installed() as request:
        assert not request.stop_requested


def test_the_signal_is_held_again_after_a_program_restores_the_default():
    signal.signal(signal.SIGUSR1, signal.signal(signal.SIGUSR1, print))
    wait_until(lambda: signals.get_native_handler(signal.SIGUSR1) != signal.SIG_DFL)
    signal.raise_signal(signal.SIGUSR1)
    assert is_stopped()
