"""Whether prompts go through the chat template, and whether their file holds lines or records."""

from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from mpidl.assembly.chat_template import trains_with_template
from mpidl.base.usercode.code import CAUSAL_LM, Code
from mpidl.checkpoint import Meta
from mpidl.checkpoint.settings import was_trained_with_template
from mpidl.migrations import checkpoint_14
from mpidl.models.pretrained.processor import Processor, ProcessorSettings
from tests.support.tiny_models import make_tokenizer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_shipped", "batch", "expected"),
    [
        (False, {"ids": np.array([[2, 5, 1, 3, 6, 1]]), "labels": np.array([[-100, 6]])}, True),
        (False, [np.array([[5, 6, 1, 7]]), np.ones((1, 4), int)], False),
        (False, {"text": ["<user> a <end> <assistant> b"]}, True),
        (False, {"question": ["a"], "id": np.array([3])}, None),
        (True, {"messages": []}, True),
        (True, {"question": [], "completion": []}, True),
        (True, {"text": []}, False),
    ],
    ids=[
        "template tokens",
        "plain tokens",
        "template text",
        "unknown",
        "messages",
        "prompt and completion",
        "text",
    ],
)
def test_a_batch_shows_whether_it_uses_the_template(is_shipped, batch, expected):
    pytest.importorskip("transformers")
    module = SimpleNamespace(tokenizer=make_tokenizer(), fields={"prompt": "question"})
    if is_shipped:
        module.processor = Processor(ProcessorSettings("causal"), module.tokenizer)
    assert trains_with_template(module, {}, lambda: batch) is expected


@pytest.mark.parametrize(
    ("release", "name", "source", "expected"),
    [
        ("0.4.0", "net.py:Net", b"apply_chat_template", False),
        ("0.5.0", "net.py:Net", b"apply_chat_template", True),
        ("0.5.0", "net.py:Net", b"", False),
        ("0.5.0", CAUSAL_LM, b"", True),
    ],
    ids=["before templates", "code with template", "code without template", "built-in model"],
)
def test_the_settings_decide_for_an_earlier_run(release, name, source, expected):
    model = SimpleNamespace(name=name, found=lambda: None)
    config = SimpleNamespace(model=model, list_code=lambda: [Code(name, Path(name), source)])
    stored = msgspec.to_builtins(Meta.of({"model": {}}, release=release))
    stored.pop("uses_chat_template", None)
    facts = checkpoint_14.migrate(stored)
    meta = Meta.of({"model": {}}, uses_chat_template=facts.get("uses_chat_template"))
    assert was_trained_with_template(meta, config) is expected
