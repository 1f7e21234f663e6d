"""Models with 2**20 parameters in each layer, for `tests/support/peak_memory.py`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn

WIDTH = 1024


class Adapted(nn.Module):
    """A frozen bfloat16 matrix with a float32 LoRA adapter of rank 2."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(WIDTH, WIDTH, bias=False, dtype=torch.bfloat16).requires_grad_(False)
        self.down, self.up = nn.Linear(WIDTH, 2, bias=False), nn.Linear(2, WIDTH, bias=False)

    def forward(self, x: Any) -> Any:
        return self.base(x.to(self.base.weight.dtype)).float() + self.up(self.down(x))


class Stack(nn.Module):
    """Linear layers, either trainable in float32 or frozen with LoRA."""

    def __init__(self, layers: int, lora: bool = False) -> None:
        super().__init__()
        self.layers = nn.ModuleList(
            Adapted() if lora else nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)
        )

    def predict_step(self, batch: Any) -> Any:
        x = (batch[:, None] + torch.arange(WIDTH)).sin()
        for layer in self.layers:
            x = x + layer(x) / 8
        return x.square().mean(1)

    def training_step(self, batch: Any) -> Any:
        return self.predict_step(batch).mean()


def save_llama(folder: Path, layers: int) -> None:
    """Save a random bfloat16 Llama whose MLPs have `layers` * 2**20 parameters.

    Its depth is fixed, because adapters and Python objects also grow with the depth.
    """
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 256, "num_attention_heads": 4, "num_hidden_layers": 16}
    inner = round(layers * WIDTH**2 / (3 * 256 * 16))
    config = LlamaConfig(vocab_size=16, intermediate_size=inner, **sizes)
    LlamaForCausalLM(config).bfloat16().save_pretrained(folder)


class Llama(nn.Module):
    """A pretrained language model, either converted to float32 or frozen with a PEFT adapter."""

    def __init__(self, layers: int, base: str, lora: bool = False) -> None:
        from transformers import LlamaForCausalLM

        super().__init__()
        if not (folder := Path(f"{base}-{layers}")).exists():
            save_llama(folder, layers)
        dtype = torch.bfloat16 if lora else torch.float32
        self.model = LlamaForCausalLM.from_pretrained(folder, dtype=dtype)
        if lora:
            from peft import LoraConfig, get_peft_model

            self.model = get_peft_model(self.model, LoraConfig(r=2))

    def predict_step(self, batch: Any) -> Any:
        return self.model(batch[:, None]).logits.float()

    def training_step(self, batch: Any) -> Any:
        ids = (batch[:, None] + torch.arange(4)) % 16
        return self.model(input_ids=ids, labels=ids, use_cache=False).loss
