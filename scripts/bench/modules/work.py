"""The models and datasets of all contenders. run.py copies the examples' files next to this one."""

import clusters
import diffusion
import potential
import rings
import ticks
import torch
from torch import nn
from torch.nn import functional

EPOCH = 25_600  # samples; no epoch of a custom dataset ends while it is timed


class Timed(nn.Sequential):
    def forward(self, x):
        ticks.tick(x.shape[0])
        return super().forward(x)


def mlp():
    hidden = nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU()
    return Timed(nn.Flatten(), *hidden, nn.Linear(256, 10))


def cnn():
    return Timed(
        *(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(32, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(3136, 128), nn.ReLU(), nn.Linear(128, 10)),
    )


class Factors(nn.Module):
    def __init__(self):
        super().__init__()
        weight = torch.full((20_000, 32), 0.1)
        self.table = nn.Embedding.from_pretrained(weight, freeze=False, sparse=True)

    def forward(self, pairs):
        ticks.tick(pairs.shape[0])
        vectors = self.table(pairs)
        return (vectors[:, 0] * vectors[:, 1]).sum(1, keepdim=True)


def mse(outputs, targets):
    return functional.mse_loss(outputs, targets)


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(256, 256)
        self.positions = nn.Parameter(torch.zeros(128, 256))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(256, 8, 1024, 0.0, "gelu", batch_first=True, norm_first=True)
            for _ in range(6)
        )
        self.head = nn.Sequential(nn.LayerNorm(256), nn.Linear(256, 256, bias=False))

    def training_step(self, tokens):
        ticks.tick(len(tokens))
        x = self.tokens(tokens[:, :-1]) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(128)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return functional.cross_entropy(self.head(x).flatten(0, 1), tokens[:, 1:].flatten())


class Potential(potential.Potential):
    def training_step(self, batch):
        ticks.tick(len(batch["atoms"]))
        return super().training_step(batch)


class Diffusion(diffusion.Diffusion):
    def training_step(self, images):
        ticks.tick(len(images))
        return super().training_step(images)


def lora():
    import finetune  # only here, since transformers takes long to import

    class LoRA(finetune.FineTuned):
        def training_step(self, batch):
            ticks.tick(len(batch["inputs"]))
            return super().training_step(batch)

    return LoRA()


class Repeated:
    def __init__(self, samples):
        self.samples = samples
        if hasattr(samples, "collate"):
            self.collate = samples.collate

    def __len__(self):
        return EPOCH

    def __getitem__(self, index):
        return self.samples[index % len(self.samples)]


def sequences():
    return Repeated(torch.randint(256, (256, 129), generator=torch.Generator().manual_seed(0)))


def atoms():
    return Repeated(clusters.Clusters(256))


def ring_images():
    return Repeated(rings.Rings(256))


def conversations():
    import finetune

    return Repeated(finetune.Conversations("elements.jsonl"))
