"""Texts as they come: without halves of characters, up to a stop text."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from mpidl.generation.text import Coder, Stream


@pytest.mark.ci
@given(st.text(max_size=30), st.lists(st.text(min_size=1, max_size=4), max_size=3), st.data())
def test_streams_are_cut_at_the_first_stop_text(
    text: str, stops: list[str], data: st.DataObject
) -> None:
    if text and data.draw(st.booleans()):
        low = data.draw(st.integers(0, len(text) - 1))
        stops.append(text[low : low + 3])
    made = Stream(Coder(256), stops)
    parts = []
    for token in text.encode():
        if not made.stopped:
            parts.append(made.add(token))
            assert text.startswith("".join(parts))
    parts.append(made.rest())
    # what is read one character after another ends with the first stop text that is complete
    ends = [end for end in range(len(text) + 1) if any(text[:end].endswith(s) for s in stops)]
    first = ends[0] if ends else None
    wanted = (
        text
        if first is None
        else text[: min(text[:first].find(s) for s in stops if s in text[:first])]
    )
    assert "".join(parts) == wanted
    assert made.stopped == (first is not None)


@given(st.binary(max_size=40))
def test_streams_of_any_bytes_are_their_text(content: bytes) -> None:
    made = Stream(Coder(256))
    found = "".join(made.add(token) for token in content) + made.rest()
    assert found == content.decode(errors="replace")


def test_texts_keep_the_space_behind_their_prompt(tmp_path: Path) -> None:
    """Tokenizers that mark the beginnings of words leave the mark of the first one out."""
    made = Tokenizer(models.WordLevel({"▁in": 0, "▁the": 1, "▁sea": 2, "?": 3}, "?"))
    made.pre_tokenizer = pre_tokenizers.Metaspace()
    made.decoder = decoders.Metaspace()
    made.save(str(tmp_path / "words.json"))
    coder = Coder(4, tmp_path / "words.json")
    prompt = coder.encode("in the")
    assert prompt == [0, 1]
    stream = Stream(coder, before=prompt)
    assert stream.add(2) + stream.add(2) + stream.rest() == " sea sea"


def test_texts_keep_the_parts_of_a_word_behind_their_prompt(tmp_path: Path) -> None:
    made = Tokenizer(models.WordPiece({"sea": 0, "##side": 1, "[UNK]": 2}, unk_token="[UNK]"))
    made.pre_tokenizer = pre_tokenizers.Whitespace()
    made.decoder = decoders.WordPiece()
    made.save(str(tmp_path / "parts.json"))
    coder = Coder(3, tmp_path / "parts.json")
    stream = Stream(coder, before=coder.encode("sea"))
    assert stream.add(1) + stream.add(0) + stream.add(1) + stream.rest() == "side seaside"


def test_a_token_without_text_keeps_the_space_before_the_next():
    class Skipping:
        def decode(self, tokens):
            return " ".join(chr(token) for token in tokens if token)

    stream = Stream(Skipping())
    assert "".join(map(stream.add, b"\0a\0\0b\0")) + stream.rest() == "a b"
