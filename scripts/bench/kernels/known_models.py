"""The models of `architectures.py`, in plain PyTorch and transformers.

ResNet-50 and ViT-Tiny have the layers of timm's `resnet50` and `vit_tiny_patch16_224`.
"""

from __future__ import annotations

import torch
from family_models import FAMILIES, GPT, Family, conv_norm, transformer
from torch import Tensor, nn


class Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        self.body = nn.Sequential(
            conv_norm(inputs, width, 1),
            nn.ReLU(inplace=True),
            conv_norm(width, width, 3, stride),
            nn.ReLU(inplace=True),
            conv_norm(width, 4 * width, 1),
        )
        # With the default of 1, rounding errors grow too fast to compare the losses of two steps.
        nn.init.constant_(self.body.get_parameter("4.1.weight"), 0.1)
        is_same = inputs == 4 * width
        self.shortcut = nn.Identity() if is_same else conv_norm(inputs, 4 * width, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        y = self.body(x)
        y += self.shortcut(x)
        return y.relu_()


def resnet50() -> nn.Module:
    layers = [conv_norm(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)]
    inputs = 64
    for width, blocks, stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
        for block in range(blocks):
            layers.append(Bottleneck(inputs, width, 1 if block else stride))
            inputs = 4 * width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 1000))


class TinyViT(nn.Module):
    def __init__(self, width: int = 192) -> None:
        super().__init__()
        self.patches = nn.Conv2d(3, width, 16, 16)
        self.token = nn.Parameter(0.02 * torch.randn(1, 1, width))
        self.positions = nn.Parameter(0.02 * torch.randn(1, 197, width))
        self.body = transformer(width, depth=12, heads=3, causal=False)
        self.head = nn.Linear(width, 1000)

    def forward(self, x: Tensor) -> Tensor:
        x = self.patches(x).flatten(2).transpose(1, 2)
        x = torch.cat([self.token.expand(x.shape[0], -1, -1), x], 1)
        return self.head(self.body(x + self.positions)[:, 0])


class MiniBert(nn.Module):
    """A classifier on BERT-Mini. It has no dropout, so that the contenders' losses are equal."""

    def __init__(self) -> None:
        from transformers import BertConfig, BertForSequenceClassification

        super().__init__()
        config = BertConfig(
            hidden_size=256,
            num_hidden_layers=4,
            num_attention_heads=4,
            intermediate_size=1024,
            hidden_dropout_prob=0.0,
            attention_probs_dropout_prob=0.0,
        )
        self.bert = BertForSequenceClassification(config)

    def forward(self, x: Tensor) -> Tensor:
        return self.bert(x).logits


ARCHITECTURES = {
    "resnet50": Family(resnet50, (8, 128, 128, 3)),
    "vit_tiny": Family(TinyViT, (8, 224, 224, 3)),
    "bert": Family(MiniBert, (16, 128)),
    "lstm": FAMILIES["lstm"],
    "gpt": Family(lambda: GPT(width=128, vocabulary=65, context=64), (12, 64)),
}
