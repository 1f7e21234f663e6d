"""Pools the hidden states of an encoder into one embedding for each record."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from mpidl.base.extras import load_extra
from mpidl.errors import ConfigError
from mpidl.models.pretrained.folder import PICKLED, loading, pickle_error
from mpidl.models.pretrained.hub import WEIGHTS
from mpidl.models.pretrained.sentence import EmbeddingRecipe, EmbeddingStage


class EmbeddingHead(torch.nn.Module):  # type: ignore[misc]
    """The pooling, dense layers and normalization of an `EmbeddingRecipe`, in float32."""

    def __init__(self, recipe: EmbeddingRecipe, *, allow_pickle: bool = False) -> None:
        super().__init__()
        self.recipe = recipe
        self.stages = torch.nn.ModuleList(
            _load_dense(stage, allow_pickle) if stage.folder else _UnitLength()
            for stage in recipe.stages
        )

    def describe(self) -> str:
        """Return the steps, such as "mean, normalize"."""
        stages = ("dense" if stage.folder else "normalize" for stage in self.recipe.stages)
        return ", ".join(["+".join(self.recipe.pooling), *stages])

    def forward(self, outputs: Any, mask: Any) -> Any:
        """Return the embeddings, given the encoder's outputs and the mask of a padded batch."""
        embedding = torch.cat([_pool(mode, outputs, mask) for mode in self.recipe.pooling], 1)
        for stage in self.stages:
            embedding = stage(embedding)
        return embedding[:, : self.recipe.dimensions]


class _UnitLength(torch.nn.Module):  # type: ignore[misc]
    def forward(self, embedding: Any) -> Any:
        return torch.nn.functional.normalize(embedding)


def _load_dense(stage: EmbeddingStage, allow_pickle: bool) -> Any:
    folder = Path(stage.folder)
    with loading("a dense module", folder):
        if (folder / WEIGHTS).is_file() or not (folder / PICKLED).is_file():
            state = load_extra("safetensors.torch", "reading weights").load_file(folder / WEIGHTS)
        elif allow_pickle:
            state = torch.load(folder / PICKLED, map_location="cpu", weights_only=True)
        else:
            raise pickle_error(folder / PICKLED)
        outputs, inputs = state["linear.weight"].shape
        linear = torch.nn.Linear(inputs, outputs, bias="linear.bias" in state)
        linear.load_state_dict({name.removeprefix("linear."): state[name] for name in state})
    return torch.nn.Sequential(linear, getattr(torch.nn, stage.activation_function)())


def _pool(mode: str, outputs: Any, mask: Any) -> Any:
    if mode == "pooler":
        if outputs.get("pooler_output") is None:
            remedy = "choose another mode, such as --pooling cls or --pooling mean"
            raise ConfigError("the model has no trained pooler", option="--pooling", remedy=remedy)
        return outputs["pooler_output"].flatten(1).float()
    states = outputs["last_hidden_state"].float()
    if states.ndim == 4:  # the feature maps of a convolutional network
        states = states.flatten(2).transpose(1, 2)
    weights = states.new_ones(states.shape[:2]) if mask is None else mask.float()
    if mode == "cls":
        return states[:, 0]
    if mode == "lasttoken":
        return states[torch.arange(len(states), device=states.device), weights.sum(1).long() - 1]
    if mode == "max":
        return states.masked_fill(weights[..., None] == 0, -torch.inf).amax(1)
    if mode == "weightedmean":
        weights = weights * weights.cumsum(1)
    total = weights.sum(1, keepdim=True)
    divisor = total.sqrt() if mode == "mean_sqrt_len_tokens" else total
    return (weights[:, None] @ states)[:, 0] / divisor
