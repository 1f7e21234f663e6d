"""The advice for ranks that do not communicate follows from what the script has imported."""

import sys
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from mpidl.errors import ConfigError
from mpidl.launch import paddle, remedies

pytest.importorskip("torch")


def distributed(is_available, is_initialized):
    module = SimpleNamespace(
        is_available=lambda: is_available, is_initialized=lambda: is_initialized
    )
    return {"torch.distributed": module}


class Hook:
    """Stands for an entry of `mpidl.base.patches`."""

    def __init__(self):
        self.calls = []
        self.function = lambda *args, **options: self.calls.append((args, options))

    def current(self):
        return self.function

    def replace_permanently(self, function):
        self.function = function


@pytest.fixture
def modules(monkeypatch):
    """Return the `sys.modules` that the launcher sees."""
    view = SimpleNamespace(modules={}, _getframe=sys._getframe)
    for module in (paddle, remedies):
        monkeypatch.setattr(module, "sys", view)
    return view.modules


@pytest.mark.parametrize(
    ("imported", "is_unused", "is_connected", "warns"),
    [
        ({}, False, False, True),
        ({"horovod.torch": 1}, False, True, False),
        ({"torch_xla": 1}, False, True, False),
        ({"mpi4py.MPI": SimpleNamespace(Is_initialized=lambda: True)}, False, True, False),
        ({"mpi4py.MPI": SimpleNamespace(Is_initialized=lambda: False)}, False, False, True),
        (distributed(True, True), False, True, False),
        (distributed(True, True), True, False, False),
        (distributed(True, False), False, False, True),
        (distributed(False, True), False, False, True),
    ],
)
def test_only_unconnected_ranks_are_warned_of_spawning(
    imported, is_unused, is_connected, warns, modules, monkeypatch, capsys
):
    monkeypatch.setattr("mpidl.base.patches.private.is_group_unused", lambda: is_unused)
    modules.update(imported)
    assert remedies.is_connected() == is_connected
    for ranks in (1, 2):
        monkeypatch.setattr(remedies, "SPAWNED_PROCESSES", hook := Hook())
        (watch := remedies.SpawnWatch()).install(ranks)
        for _ in range(2):
            hook.function(1, a=2)
        assert watch.has_spawned and hook.calls == [((1,), {"a": 2})] * 2
        assert capsys.readouterr().err.count("own processes") == (warns and ranks > 1)


@pytest.mark.parametrize(
    ("name", "start"),
    [
        ("lightning", "under L"),
        ("pytorch_lightning", "under L"),
        ("accelerate", "under A"),
        ("", "use"),
    ],
)
def test_the_advice_names_the_imported_library(name, start, modules):
    modules[name] = 1
    assert remedies.advise_connecting().startswith(start)


@pytest.mark.parametrize("has_trainers", [False, True])
def test_an_unported_paddle_script_stops_or_is_warned(has_trainers, modules, monkeypatch):
    warned = []
    monkeypatch.setattr(paddle.logger, "warning", warned.append)
    monkeypatch.setattr(paddle, "INIT_PARALLEL_ENV", hook := Hook())
    monkeypatch.setattr(
        paddle, "os", SimpleNamespace(environ=["PADDLE_TRAINERS_NUM"] * has_trainers)
    )
    for name in ("paddle", "paddle.distributed"):
        modules[name] = 1
        paddle.watch_paddle(7)
        stops = name == "paddle.distributed" and not has_trainers
        with pytest.raises(ConfigError, match="7 ranks") if stops else nullcontext():
            hook.function(a=2)
        for ranks in (1, 2):
            paddle.warn_if_unconnected(ranks)
    modules["mpidl.collectives"] = 1
    paddle.warn_if_unconnected(3)
    assert ["2 ranks" in text for text in warned] == ([] if has_trainers else [True])
    assert hook.calls == [((), {"a": 2})] * (1 + has_trainers)
