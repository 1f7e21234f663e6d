"""The Hugging Face examples of the manual. Folders of tiny models stand in for the hub names."""

from importlib.util import find_spec

import pandas as pd
import pytest

from tests.jobs.manual import inputs
from tests.jobs.manual.pages import checks
from tests.support.manual.routes import copy_files
from tests.support.tiny_models import save_tiny

pytestmark = [
    pytest.mark.peer,
    pytest.mark.skipif(not find_spec("peft"), reason="run make setup-peers"),
]
PAGE = "docs/reference/fine-tuning.md"
MODELS = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": "LlamaForCausalLM",
    "distilbert/distilbert-base-uncased": "BertForMaskedLM",
    "google/vit-base-patch16-224": "ViTForImageClassification",
}


@pytest.fixture(autouse=True)
def _example_files(terminal):
    copy_files(terminal)
    for name, architecture in MODELS.items():
        save_tiny(terminal.folder / name, architecture)


@pytest.mark.slow
@checks(PAGE, record='"messages"', train="shard chat.jsonl", export="--merge")
def test_chat(terminal, record, train, export):
    assert terminal.text(record) in (terminal.folder / "chat.jsonl").read_text()
    assert "next: mpidl generate runs/chat" in terminal.run_pooled(train)
    terminal.run_pooled(export)
    assert terminal.read_json("adapter/adapter_config.json")["r"] == 8
    terminal.prepare("init data/chat --model merged --out again.toml")


@pytest.mark.slow
@checks(PAGE, texts="shard reviews.csv", images="shard photos")
def test_classifiers(terminal, texts, images):
    terminal.run_pooled(texts)
    moods = pd.read_csv(terminal.folder / "moods.csv")
    assert list(moods["id"]) == list(range(1, 31)) and set(moods["class"]) <= {"bad", "good"}
    inputs.write_photos(terminal.folder / "photos", 5)
    assert "validation accuracy" in terminal.run_pooled(images)
