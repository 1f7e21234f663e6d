"""A tokenizer's work is divided among ranks, which have the same tokens then."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.comm.context import Context
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.formats import text as text_tokens

pytestmark = pytest.mark.mpi


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("room", [True, False])
def test_all_ranks_have_the_tokens_of_one(
    context: Context, tmp_path: Path, room: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokenizers: Any = pytest.importorskip("tokenizers")
    folder = Path(context.comm.bcast(str(tmp_path)))
    paths = [folder / "a.txt", folder / "b.txt"]
    tokenizer = folder / "tokenizer.json"
    if context.is_root:
        words = {"?": 0, "to": 1, "be": 2, "not": 3}
        held = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="?"))
        held.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        held.save(str(tokenizer))
        paths[0].write_text("to be or not\nto be\n" * 20)
        paths[1].write_text("be not\n" * 3 + "to " * 50)
    context.comm.Barrier()
    monkeypatch.setattr(text_tokens, "PIECE", 32)
    monkeypatch.setattr(text_tokens, "has_room", lambda nbytes: room)
    given: dict[str, Any] = {"window": 3, "tokenizer": str(tokenizer)}
    alone, found = open_source(paths, **given), open_source(paths, **given, context=context)
    assert found.samples == alone.samples
    for name, array in alone.read(0, alone.samples).items():
        np.testing.assert_array_equal(found.read(0, found.samples)[name], array)


@pytest.mark.ci
def test_bytes_that_are_no_text_are_refused_on_all_ranks(context: Context, tmp_path: Path) -> None:
    tokenizers: Any = pytest.importorskip("tokenizers")
    folder = Path(context.comm.bcast(str(tmp_path)))
    if context.is_root:
        tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0}, unk_token="?")).save(
            str(folder / "t.json")
        )
        (folder / "a.txt").write_bytes(b"good \xff bad")
    context.comm.Barrier()
    with pytest.raises(DataError, match="at byte 5"):
        open_source([folder / "a.txt"], tokenizer=str(folder / "t.json"), context=context)


@pytest.mark.ci
@pytest.mark.ranks(2, 3)
def test_text_columns_are_read_as_on_one_rank(
    context: Context, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokenizers: Any = pytest.importorskip("tokenizers")
    folder = Path(context.comm.bcast(str(tmp_path)))
    path, tokenizer = folder / "a.jsonl", str(folder / "t.json")
    if context.is_root:  # two rows, so that a third rank has none
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "be": 1}, unk_token="?"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        words.save(tokenizer)
        path.write_text('{"text": "to be or not to be", "y": 0}\n{"text": "be é be", "y": 1}\n')
    context.comm.Barrier()
    monkeypatch.setattr(text_tokens, "PIECE", 8)
    for given in ({}, {"window": 2}, {"window": 2, "tokenizer": tokenizer}):
        alone, shared = open_source([path], **given), open_source([path], **given, context=context)
        assert shared.fields == alone.fields and shared.samples == alone.samples
        for name, array in alone.read(0, alone.samples).items():
            np.testing.assert_equal(list(shared.read(0, shared.samples)[name]), list(array))
