"""Runs fleet programs on thread ranks, each with its own default ranks, strategy and signals.

`repeat_on_threads` lets one test serve both transports. On threads it is cheaper, has a fixed order
of events, and sees the mutants of `tests.mutants`.
"""

import inspect
import signal
import warnings
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property, wraps
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from mpidl.base.accelerator.process import this_process
from mpidl.comm import context as job_context
from mpidl.comm import phases, signals
from mpidl.comm.hangs import watchdog
from mpidl.data.loading.loader import batch_listeners
from mpidl.fleet import ranks, stopping
from tests.support.thread_nodes import on_nodes


class _Signals:
    """The functions of the module `signal`, with the `handlers` of the running rank."""

    def __init__(self):
        self.handlers = {}

    def getsignal(self, number):
        return self.handlers.get(number, signal.SIG_DFL)

    def signal(self, number, handler):
        previous = self.getsignal(number)
        self.handlers[number] = handler
        return previous

    def raise_signal(self, number):
        assert callable(self.getsignal(number)), f"{number!r} has killed the rank"
        self.handlers[number](number, None)


def _list_process_state():
    return [
        (job_context, "_context", None),
        (job_context, "_joined", {}),
        (ranks, "_has_paddle", False),
        (this_process, "rank", None),
        (Path, "replace", Path.replace),  # tests observe the renamings of one rank
        *((warnings, name, getattr(warnings, name)) for name in ("filters", "_showwarnmsg_impl")),
        *((ranks, name, None) for name in ("_context", "_settings", "_strategy")),
        *((stopping.stops, *item) for item in vars(stopping.Stops()).items()),
        (_Contents(batch_listeners), "items", []),
        (_Contents(phases.loop_listeners), "items", []),
    ]


class _Contents:
    """Shows the items of a set or list that modules import by name as an attribute."""

    def __init__(self, container):
        self._container = container

    @property
    def items(self):
        return list(self._container)

    @items.setter
    def items(self, items):
        self._container.__init__(items)


def _find_context(comm, timeout):
    own = comm.Clone()
    context = replace(job_context.current(), comm=own, rank=own.rank, size=own.Get_size())
    return job_context._joined.setdefault(tuple(comm.world), context)


def run_program(nodes, function, seed=0):
    """Do as `on_nodes` for a function that calls `fleet.init`, or relies on its default."""

    def run(context):
        job_context._context = context
        this_process.rank = context.rank
        ranks.init(comm=context)
        return function(context)

    simulated = _Signals()
    as_main = SimpleNamespace(current_thread=lambda: None, main_thread=lambda: None)
    with pytest.MonkeyPatch.context() as patch:
        for name in ("getsignal", "signal", "raise_signal"):
            patch.setattr(signal, name, getattr(simulated, name))
        for module in (signals, stopping):
            patch.setattr(module, "threading", as_main)
        patch.setattr(job_context, "_find_context", _find_context)
        patch.setattr(job_context, "_is_released", False)
        patch.setattr(ranks, "is_paddle_imported", lambda: False)  # by an earlier test
        # Python 3.11 holds one lock for all instances, also while a property waits for other ranks.
        no_lock = property(lambda _: nullcontext(), lambda self, lock: vars(self).update(lock=lock))
        patch.setattr(cached_property, "lock", no_lock, raising=False)
        patch.setattr(watchdog, "start", lambda comm, seconds: None)
        local = [*_list_process_state(), (simulated, "handlers", {})]
        return on_nodes(nodes, run, seed, latency=0, local=local)


def _repeat(test, module_marks):
    marks = getattr(test, "pytestmark", [])
    counts = next((mark.args for mark in (*marks, *module_marks) if mark.name == "ranks"), [2])

    @wraps(test)
    def repeated(**arguments):
        def run(context):
            test(**arguments | ({"context": context} if "context" in arguments else {}))

        run_program((0,) * min(max(counts), 3), run)

    repeated.pytestmark = [mark for mark in marks if mark.name == "parametrize"]
    repeated.__signature__ = inspect.signature(test)
    del repeated.__wrapped__  # pytest would locate the test in the other file
    return repeated


def repeat_on_threads(name, **core):
    """Return the fixtures of a module in tests/ranks/strategies, and its tests for thread ranks.

    Fixtures run once, outside the ranks.

    Args:
        core: By a part of a test's name, the ids of its cases in the core (default: all). The other
            cases are slow. None omits a test that needs processes.
    """
    module = import_module(f"tests.ranks.strategies.{name}")
    marks = module.pytestmark if isinstance(module.pytestmark, list) else [module.pytestmark]
    fixture_type = type(pytest.fixture(lambda: None))
    members = {key: each for key, each in vars(module).items() if isinstance(each, fixture_type)}
    tests = {key: each for key, each in vars(module).items() if key.startswith("test_")}
    members |= {key: _repeat(test, marks) for key, test in tests.items()}
    for part, cases in core.items():
        (key,) = (key for key in tests if part in key)
        if cases is None:
            del members[key]
        else:
            pytest.mark.core(*cases)(pytest.mark.slow(members[key]))
    return members
