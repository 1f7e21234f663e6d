"""Long texts against the tokenizer's own truncation."""

from itertools import product

import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.pretrained import limits
from mpidl.pretrained.processor import Processor, ProcessorSettings
from tests.support.raising import raises
from tests.support.tiny_models import WORDS, make_tokenizer


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.parametrize("side", ["right", "left"])
def test_clipped_texts_give_the_tokens_of_whole_texts(monkeypatch, side):
    pytest.importorskip("transformers")
    monkeypatch.setattr(limits, "SHORT_TEXT", 64)
    monkeypatch.setattr("mpidl.pretrained.processor.SHORT_TEXT", 64)
    tokenizer = make_tokenizer()
    tokenizer.truncation_side = side
    processor = Processor(ProcessorSettings("embedding", 21, truncate=True), tokenizer)
    random = np.random.default_rng(0)
    shapes = (3, 1), (150, 9), (300, 1), (15, 99)
    texts = [(" " * gap).join(random.choice(WORDS[5:], count)) for count, gap in shapes]
    for first, second in product(texts, [None, *texts]):
        encoded = processor.encode_record({"text": first, "text_pair": second})
        assert encoded == dict(tokenizer(first, second, truncation=True, max_length=21))
        assert encoded.is_truncated == (len(tokenizer(first, second)["input_ids"]) > 21)


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.parametrize("kind", ["embedding", "causal"])
def test_huge_text_is_truncated_or_rejected(kind):
    pytest.importorskip("transformers")
    processor = Processor(ProcessorSettings(kind, 8), make_tokenizer())
    record = {"text": "a " * limits.MAX_CHARACTERS}
    with raises(DataError, option="--truncate"):
        processor.encode_record(record)
    with raises(DataError, option="--truncate"):
        processor.encode(record["text"])
    assert processor.with_settings(truncate=True).encode_record(record)["input_ids"] == [5] * 8
