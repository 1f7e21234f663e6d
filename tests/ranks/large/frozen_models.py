"""Modules with a frozen base. They map (n, 3) to (n, 1), and count their constructions."""

import os

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from mpidl import step

WIDTH, CHANGED_AT = 32, 6
COUNTER = "MPIDL_TEST_CONSTRUCTIONS"  # a run imports its own copy of this file


class Lora(nn.Module):
    """`use` names what the module does besides reading its base in the base's dtype."""

    def __init__(self, dtype: str = "bfloat16", use: str = "", buffers: bool = True):
        super().__init__()
        os.environ[COUNTER] = str(int(os.environ.get(COUNTER, 0)) + 1)
        self.use = use
        self.first = nn.Linear(3, WIDTH)
        self.base = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.base[2].weight = self.base[0].weight
        self.base.to(getattr(torch, dtype)).requires_grad_(use == "trainable")
        self.down, self.up = nn.Linear(WIDTH, 2, bias=False), nn.Linear(2, WIDTH, bias=False)
        self.last = nn.Linear(WIDTH, 1)
        self.register_buffer("shift", torch.rand(WIDTH), persistent=buffers)
        self.scale = torch.rand(WIDTH)
        self.offset = np.random.default_rng(None if use == "unseeded" else 0).random(2)
        if use == "peft":  # these configurations differ between processes
            import peft
            import transformers

            self.configs = (
                peft.LoraConfig(target_modules=[*"abcdef"]),
                transformers.GenerationConfig.from_dict({}),
            )
        if use == "iterator":
            self.factors = iter(np.linspace(1, 2, 1000).tolist())
        self.is_ready = False

    def forward(self, x):
        if not self.is_ready:  # state that a test pass must not leave behind
            self.scale, self.is_ready = 2 * self.scale, True
            if self.use == "hook":
                self.last.register_forward_hook(lambda layer, inputs, y: y + 1)
        h = self.first(x) * self.scale.to(x.device) + self.shift + float(self.offset[0])
        for layer in self.base:
            inputs = h if self.use == "float32" else h.to(layer.weight.dtype)
            h = (layer(inputs).float() + self.up(self.down(h))).tanh()
        return self.last(h) * (next(self.factors) if self.use == "iterator" else 1)


class LoraStep(Lora):
    def training_step(self, batch):
        weight, is_late = self.base[1].weight, step.current().step >= CHANGED_AT
        if self.training and is_late and self.use == "write":
            weight.data[0] = 0.5
        if self.use == "unfreeze":
            weight.requires_grad_(is_late)
        return functional.mse_loss(self(batch["x"]), batch["label"])


def lora(dtype: str = "bfloat16", use: str = ""):
    return Lora(dtype, use)


def lora_step(dtype: str = "bfloat16", use: str = ""):
    return LoraStep(dtype, use)
