"""A model refuses texts in the words of another tokenizer, also one with as many."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from mpidl.errors import ConfigError
from mpidl.generation.text import Coder
from mpidl.importers.formats import open_source
from tests.support.raising import raises


def save(path: Path, words: str) -> Path:
    tokenizers: Any = pytest.importorskip("tokenizers")
    numbers = {word: number for number, word in enumerate(words.split())}
    held = tokenizers.Tokenizer(tokenizers.models.WordLevel(numbers, unk_token="?"))
    held.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    held.save(str(path))
    return path


@pytest.mark.ci
def test_a_model_knows_its_tokenizer(tmp_path: Path) -> None:
    own, other = save(tmp_path / "a.json", "? to be"), save(tmp_path / "b.json", "? be to")
    (tmp_path / "a.txt").write_text("to be or not to be")
    source = open_source([tmp_path / "a.txt"], window=2, tokenizer=str(own))
    known = source.metadata["tokens"]["reference"]
    assert Coder(3, own, known=known).encode("to be") == [1, 2]
    with raises(ConfigError, match="3 tokens", option="--tokenizer", file=other):
        Coder(3, other, known=known)
    assert Coder(3, other, known={}).encode("to be") == [2, 1]  # of an earlier release
