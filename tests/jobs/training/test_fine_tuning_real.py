"""Fine-tuning with real weights, against transformers in one process."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from mpidl.models.pretrained.folder import open_folder
from mpidl.report.metrics import read_metrics
from tests.jobs.helpers import mpidl
from tests.paths import ROOT
from tests.support.training.fine_tuning import (
    PLAIN,
    STEPS,
    load_reference,
    run,
    start,
    transformers,
)
from tests.unit.finetune import bases

pytestmark = [pytest.mark.peer, pytest.mark.timeout(900)]
EXAMPLES, LR = ROOT / "examples" / "routes", 2e-5
SETTINGS = "optim.name=adamw", f"optim.lr={LR}", "train.micro_batches=2", "train.log_every=1"


def shard_chats():
    """Shard a short chat and one with two turns; label the answers in SmolLM2's format."""
    turns = [json.loads(line)["messages"] for line in (EXAMPLES / "chat.jsonl").open()]
    system = {"role": "system", "content": "Name the symbol."}
    chats = [[system, *turns[0]], [system, *turns[1], *turns[9]]]
    bases.write_records("chat.jsonl", [{"messages": chat} for chat in chats])
    run("shard chat.jsonl --out data")
    encode, tokens, labels = transformers.AutoTokenizer.from_pretrained("base").encode, [], []
    for chat in chats:
        tokens.append([])
        labels.append([])
        for message in chat:
            head = encode(f"<|im_start|>{message['role']}\n")
            body = encode(f"{message['content']}<|im_end|>\n")
            tokens[-1] += head + body
            labels[-1] += [-100] * len(head)
            labels[-1] += body if message["role"] == "assistant" else [-100] * len(body)
    return {"input_ids": bases.pad(tokens, 0), "labels": bases.pad(labels, -100)}


def shard_reviews():
    import pandas as pd
    import torch

    (table := pd.read_csv(EXAMPLES / "reviews.csv")[:4]).to_csv("reviews.csv", index=False)
    run("shard reviews.csv --text review --label mood --out data")
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    inputs = tokenizer(list(table["review"]), padding=True, return_tensors="pt")
    inputs.pop("token_type_ids", None)
    return {**inputs, "labels": torch.tensor(list(table["mood"] == "good")).long()}


def shard_photos():
    import torch
    from PIL import Image
    from transformers.models.auto.image_processing_auto import AutoImageProcessor

    images = list(map(Image.fromarray, bases.draw_images()[:2]))
    for name, image in zip("ab", images, strict=True):
        Path("photos", name).mkdir(parents=True)
        image.save(f"photos/{name}/1.png")
    run("shard photos --out data")
    inputs = AutoImageProcessor.from_pretrained("base")(images, return_tensors="pt")
    return {**inputs, "labels": torch.tensor([0, 1])}


HEAD = {"num_labels": 2, "ignore_mismatched_sizes": True}
CASES = {
    "chat": ("HuggingFaceTB/SmolLM2-135M-Instruct", shard_chats, "CausalLM", {}),
    "texts": ("distilbert/distilbert-base-uncased", shard_reviews, "SequenceClassification", HEAD),
    "images": ("google/vit-base-patch16-224", shard_photos, "ImageClassification", HEAD),
}


def link_without_dropout(name):
    """Make the folder "base": the model without dropout, whose masks mpidl seeds differently."""
    folder = open_folder(name).path
    shutil.copytree(folder, "base", copy_function=lambda file, link: Path(link).symlink_to(file))
    config = json.loads((folder / "config.json").read_text())
    Path("base/config.json").unlink()
    config |= {key: 0.0 for key in config if "dropout" in key}
    Path("base/config.json").write_text(json.dumps(config))


@pytest.mark.slow
@pytest.mark.usefixtures("online", "context", "one_thread")
@pytest.mark.parametrize("lora", [0, 8])
@pytest.mark.parametrize("case", CASES)
def test_losses_on_1_and_2_ranks_and_after_a_resume(case, lora, tmp_path, monkeypatch, context):
    import torch

    name, shard, auto, options = CASES[case]
    monkeypatch.chdir(tmp_path)
    link_without_dropout(name)
    inputs = shard()
    run(f"init data --model base --lora {lora}")
    settings = [*SETTINGS, f"train.global_batch={len(inputs['labels'])}"]
    trainer, recorder = start(*settings)
    with closing(trainer):
        module = trainer.parts.model.layers[0].module
        reference = load_reference(f"AutoModelFor{auto}", module, lora, dtype="float32", **options)
        trainer.run()
    del trainer, module
    expected = bases.train_plainly(reference, inputs, STEPS, LR, torch.optim.Adam)
    losses = [step.loss for step in recorder.steps]
    print(f"losses {losses}, largest difference {np.abs(np.subtract(losses, expected)).max():.1e}")
    assert losses == pytest.approx(expected, abs=1e-5)
    del reference

    command = ["train", "run.toml", *(f"--set={setting}" for setting in (*PLAIN, *settings))]
    for flags in ["--overwrite", "--set=train.max_steps=1"], ["--resume"]:
        job = mpidl(2, *command, *flags)
        assert job.status == 0, job.err
        shutil.rmtree("base", ignore_errors=True)
    records = read_metrics(Path("run/metrics.jsonl"))
    assert [record["loss"] for record in records if record["kind"] == "step"] == losses
    shutil.rmtree("run")  # several GB
