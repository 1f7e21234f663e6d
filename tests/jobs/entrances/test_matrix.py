"""Every entrance of a trained model reads every form of new input the same way.

The files beside this one have the mark of each cell, for a built-in model, a module and a custom
step. A cell may only improve. `MPIDL_TEST_RECORD=1` rewrites them after an improvement.
"""

import os
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

from tests.support.inference.entrances import (
    KINDS,
    MARKS,
    format_table,
    measure,
    parse_table,
    train,
)
from tests.support.inference.families import FAMILIES
from tests.support.serving.job import Serving

HERE = Path(__file__).parent


def read_stored(name):
    return parse_table((HERE / f"{name}.txt").read_text())


def list_worse(cells, stored):
    order = list(MARKS).index
    return [
        f"{key}: {MARKS[mark]}; {detail}"
        for key, (mark, detail) in cells.items()
        if order(mark) > order(stored.get(key, "."))
    ]


@pytest.mark.core("opened")
@pytest.mark.ci("field")
@pytest.mark.parametrize("name", ["opened", "field"])
def test_without_a_server(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir()
    with chdir(name):
        train(name, ["builtin", "step"])
        assert not list_worse(measure(name, ["builtin", "step"]), read_stored(name))


@pytest.mark.slow
@pytest.mark.parametrize("name", FAMILIES)
def test_no_cell_gets_worse(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    models = (f'[models.{name}_{kind}]\npath = "{name}/{kind}"\n' for kind in KINDS)
    Path("models.toml").write_text("".join(models))
    Path(name).mkdir()
    with ExitStack() as stack:
        stack.enter_context(chdir(name))
        train(name, KINDS)
        server = Serving(tmp_path / "models.toml", options=("--host", "127.0.0.1"))
        stack.callback(server.stop)
        cells = measure(name, KINDS, server.http)
    if os.environ.get("MPIDL_TEST_RECORD"):
        (HERE / f"{name}.txt").write_text(format_table(cells))
    stored = read_stored(name)
    assert not list_worse(cells, stored)
    assert stored.keys() <= cells.keys()


@pytest.mark.core
@pytest.mark.parametrize("name", FAMILIES)
def test_only_arrays_of_another_image_size_are_silently_different(name):
    for (_, form, oddity, _), mark in read_stored(name).items():
        assert mark != "X"
        assert mark != "D" or (oddity == "larger" and form in ("array", "list"))
