"""Data to fine-tune tiny Hugging Face models on, and a training loop with transformers alone."""

import json
from pathlib import Path

import numpy as np

from tests.support.tiny_models import WORDS, draw_texts, save_tiny

CLASSES = ("bad", "good", "plain")
SAMPLES, CONTEXT = 8, 48
_NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
_TEXT = {"max_position_embeddings": CONTEXT, "initializer_range": 0.1}
_BASES = {
    "llama": ("LlamaForCausalLM", _TEXT),
    "bert": ("BertForMaskedLM", _TEXT | _NO_DROPOUT),
    "vit": ("ViTForImageClassification", {"num_labels": 5, "initializer_range": 0.1}),
}


def save_base(folder, kind, **options):
    """Save a "llama", a "bert" without a head, or a "vit" with a head for other classes."""
    architecture, config = _BASES[kind]
    return save_tiny(Path(folder), architecture, **config, **options)[0]


def draw_chats():
    """Return conversations, sorted so that the micro-batches have different numbers of answers."""
    texts, chats = iter(draw_texts(5 * SAMPLES, 6)), []
    for number in range(SAMPLES):
        roles = ["system"] * (number % 2) + ["user", "assistant"] * (1 + number // 4)
        chats.append([{"role": role, "content": next(texts)} for role in roles])
    return chats


def draw_images():
    return np.random.default_rng(0).integers(0, 256, (SAMPLES, 16, 16, 3), np.uint8)


def write_records(path, records):
    Path(path).write_text("".join(json.dumps(record) + "\n" for record in records))


def pad(rows, value):
    import torch

    return torch.tensor([row + [value] * (max(map(len, rows)) - len(row)) for row in rows])


def encode_chats(chats):
    """Return the inputs of transformers for the chat template, built without the tokenizer."""
    tokens, labels = [[] for _ in chats], [[] for _ in chats]
    for chat, row, targets in zip(chats, tokens, labels, strict=True):
        for message in chat:
            ids = [WORDS.index(word) for word in (*message["content"].split(), "<end>")]
            row += [WORDS.index(f"<{message['role']}>"), *ids]
            is_answer = message["role"] == "assistant" and message.get("weight", 1)
            targets += [-100, *(ids if is_answer else [-100] * len(ids))]
    mask = pad([[1] * len(row) for row in tokens], 0)
    return {"input_ids": pad(tokens, 0), "attention_mask": mask, "labels": pad(labels, -100)}


def train_plainly(model, inputs, steps, lr, algorithm=None):
    """Return the losses of full-batch gradient descent with the loss of transformers."""
    import torch

    optimizer, losses = (algorithm or torch.optim.SGD)(model.train().parameters(), lr), []
    for _ in range(steps):
        optimizer.zero_grad()
        loss = model(**inputs).loss
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses
