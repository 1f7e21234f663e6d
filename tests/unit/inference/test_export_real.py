"""Exports of a fine-tuned SmolLM2, against the trained model."""

import shutil
from contextlib import closing

import pytest

from mpidl.cli.main import main
from mpidl.config import load_config
from mpidl.train.trainer import Trainer
from tests.paths import ROOT

pytestmark = [pytest.mark.peer, pytest.mark.usefixtures("online"), pytest.mark.slow]
pytestmark += [pytest.mark.timeout(900)]
torch, transformers, peft = map(pytest.importorskip, ("torch", "transformers", "peft"))
BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
SHORT = ("train.max_steps=1", "train.global_batch=2", "train.micro_batches=1", "train.output=run")
SGD = ("optim.name=sgd", "optim.lr=0.02", "optim.schedule=constant", "optim.warmup_epochs=0")


@pytest.fixture
def train(tmp_path, monkeypatch, context):
    def run(lora):
        assert main(["shard", f"{ROOT}/examples/routes/chat.jsonl", "--out", "data"]) == 0
        assert main(["init", "data", "--model", BASE, "--lora", str(lora)]) == 0
        config = load_config("run.toml", [*SHORT, *SGD])
        with closing(Trainer(config, observers=[])) as trainer:
            trainer.prepare()
            trainer.run()
        return trainer.parts.model.layers[0].module.model.eval()

    monkeypatch.chdir(tmp_path)
    yield run
    shutil.rmtree(tmp_path)  # gigabytes


def assert_same_outputs(folder, model, trained, tolerance=0.0):
    chat = [{"role": "user", "content": "What is the symbol of gold?"}]
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    inputs = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
    with torch.no_grad():
        actual, expected = (each(**inputs).logits for each in (model, trained))
    print(f"{folder}: the logits differ by {(actual - expected).abs().max():.1e}")
    torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)
    texts = [each.generate(**inputs, max_new_tokens=8) for each in (model, trained)]
    assert texts[0].equal(texts[1])


def test_full_fine_tuning(train):
    trained = train(0)
    assert main(["export", "run", "tuned", "--shard-mib", "200"]) == 0
    assert_same_outputs(
        "tuned", transformers.AutoModelForCausalLM.from_pretrained("tuned"), trained
    )


def test_lora(train):
    trained, load = train(8), transformers.AutoModelForCausalLM.from_pretrained
    assert main(["export", "run", "adapter"]) == main(["export", "run", "merged", "--merge"]) == 0
    adapted = peft.PeftModel.from_pretrained(load(BASE, dtype=trained.dtype), "adapter")
    assert_same_outputs("adapter", adapted, trained)
    assert_same_outputs("merged", load("merged"), trained, 1e-3)
