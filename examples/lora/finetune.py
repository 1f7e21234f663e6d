"""LoRA on a causal language model. The loss covers the completions, and not the prompts."""

import json
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

BASE = "distilbert/distilgpt2"
IGNORED = -100  # the target of a position without a loss


class Conversations:
    """The lines {"prompt": ..., "completion": ...} of a JSONL file."""

    def __init__(self, path: str, base: str = BASE):
        self.records = [json.loads(line) for line in Path(path).read_text().splitlines()]
        self.tokenizer = AutoTokenizer.from_pretrained(base)

    def __len__(self):
        return len(self.records)

    def __getitem__(self, index):
        record, tokenizer = self.records[index], self.tokenizer
        prompt = tokenizer.encode(record["prompt"])
        completion = tokenizer.encode(" " + record["completion"], add_special_tokens=False)
        tokens = torch.tensor([*prompt, *completion, tokenizer.eos_token_id])
        targets = tokens[1:].clone()
        targets[: len(prompt) - 1] = IGNORED
        return tokens[:-1], targets

    def collate(self, samples):
        # Causal attention never looks at padding on the right, so it needs no mask.
        inputs, targets = zip(*samples, strict=True)
        return {
            "inputs": pad_sequence(inputs, batch_first=True),
            "targets": pad_sequence(targets, batch_first=True, padding_value=IGNORED),
        }


class FineTuned(torch.nn.Module):
    """A pretrained model with low-rank adapters on its linear layers."""

    def __init__(self, base: str = BASE, rank: int = 8):
        super().__init__()
        adapter = LoraConfig(r=rank, target_modules="all-linear", task_type="CAUSAL_LM")
        self.model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), adapter)

    def training_step(self, batch):
        logits = self.model(input_ids=batch["inputs"], use_cache=False).logits
        targets = batch["targets"].flatten()
        total = cross_entropy(logits.flatten(0, 1), targets, ignore_index=IGNORED, reduction="sum")
        return total, (targets != IGNORED).sum()  # the mean over the tokens of the global batch
