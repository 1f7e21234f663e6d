"""One pipeline stage of a transformers decoder.

Every stage calls the model's own `forward`. The layers before the stage do nothing, the last of
them returns the hidden states that were received, and the call ends after the stage's last layer.
An embedding that a stage lacks returns NaN, and so do the layers before the stage. A model that
needs any of their outputs, or passes other values between its layers, fails its check at load time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping, Sized
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module, ModuleList
from transformers import GenerationMixin, PreTrainedModel

from mpidl.errors import ConfigError, MpidlError

USE_SHARD = "use --parallel shard=N, which works for any PyTorch module, but not in 'mpidl serve'"


def split_layers(layers: int, stages: int) -> list[range]:
    """Return the layers of each stage. The ends have the embeddings, so they get extras last."""
    order = [*range(1, stages - 1), 0, stages - 1]
    counts = [layers // stages + (order.index(stage) < layers % stages) for stage in range(stages)]
    ends = np.cumsum(counts).tolist()
    return [range(end - count, end) for count, end in zip(counts, ends, strict=True)]


def find_decoder(model: Module) -> tuple[str, Module]:
    """Return the name and the submodel that hold a language model's layers and parallel plans."""
    kind = type(model.config.get_text_config())
    for name, module in model.named_modules():
        is_base = isinstance(module, PreTrainedModel) and not isinstance(module, GenerationMixin)
        if is_base and type(module.config) is kind:
            return name, module
    return model.base_model_prefix, model.base_model


def _find_layers(model: Any) -> ModuleList:
    """Return the list that the model's pipeline plan names, or else its only list of blocks."""
    count = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    decoder = find_decoder(model)[1]
    planned = getattr(decoder.config, "base_model_pp_plan", None) or {}
    lists = {
        name: module
        for name, module in decoder.named_modules()
        if isinstance(module, ModuleList) and len(module) == count
    }
    outermost = [name for name in lists if not any(map(str.isdigit, name.split(".")))]
    names = [name for name in lists if name in planned] or outermost
    if len(names) != 1:
        what = f"{type(model).__name__} has no pipeline plan, and no single list of layers"
        raise ConfigError(what, option="--parallel", remedy=USE_SHARD)
    return lists[names[0]]


class _AbsentEmbedding(Module):  # type: ignore[misc]
    """Takes the place of a token embedding that another stage holds."""

    def __init__(self, original: Module) -> None:
        super().__init__()
        self.num_embeddings = original.num_embeddings
        self.embedding_dim = original.embedding_dim
        self.register_buffer("weight", torch.empty(0, dtype=original.weight.dtype), False)

    def forward(self, tokens: Tensor) -> Tensor:
        return _fill_with_nan(self, tokens)


def _fill_with_nan(embedding: Module, tokens: Tensor) -> Tensor:
    return embedding.weight.new_full((*tokens.shape, embedding.embedding_dim), torch.nan)


class _StageEnd(Exception):
    """Ends a forward pass after the last layer of a stage; its argument is the layer's output."""


class DecoderStage:
    """Stage `index` of `count`.

    Attributes:
        layers: The indices of its layers, after `cut`.
    """

    def __init__(self, index: int, count: int) -> None:
        self.index = index
        self.count = count
        self.layers = range(0)
        self._watched: list[Module] = []
        self._received: NDArray[Any] | None = None

    def cut(self, model: Any) -> None:
        """Remove the other stages' parts from a model that has no weights yet.

        Raises:
            ConfigError: The model cannot be split into this many stages.
        """
        layers = _find_layers(model)
        if len(layers) < self.count:
            what = f"pipeline={self.count} must not exceed the {len(layers)} layers of the model"
            raise ConfigError(what, option="--parallel", remedy="use fewer stages")
        self.layers = split_layers(len(layers), self.count)[self.index]
        for index, layer in enumerate(layers):
            if index not in self.layers:
                for name, _ in list(layer.named_children()):
                    delattr(layer, name)
                layer.forward = partial(self._skip_layer, index == self.layers.start - 1)
        is_last = self.index == self.count - 1
        embedding = model.get_input_embeddings()
        is_tied = getattr(model.config, "tie_word_embeddings", False)
        if is_last and is_tied:
            embedding.forward = partial(_fill_with_nan, embedding)  # only the head uses its weight
        elif self.index:
            model.set_input_embeddings(_AbsentEmbedding(embedding))
        if is_last:
            return
        # The first stage keeps a tied head: the file may store the weight only under that name.
        if self.index or not is_tied:
            model.config.tie_word_embeddings = False
            model.set_output_embeddings(torch.nn.Identity())
        layers[self.layers[-1]].register_forward_hook(_end_stage)
        # Gemma 4 stores keys for later layers even if none of them shares any.
        if getattr(model.config.get_text_config(), "num_kv_shared_layers", None) != 0:
            self._watched = [layers[index] for index in self.layers]

    @contextmanager
    def checking_arguments(self) -> Iterator[None]:
        """Raise MpidlError if the layers add to a list or mapping that later stages would lack."""
        containers: dict[int, tuple[object, Sized, int]] = {}

        def note(layer: Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
            for name, value in [*enumerate(args), *kwargs.items()]:
                if isinstance(value, list | MutableMapping):
                    containers.setdefault(id(value), (name, value, len(value)))

        with ExitStack() as stack:
            for layer in self._watched:
                stack.enter_context(layer.register_forward_pre_hook(note, with_kwargs=True))
            yield
        for name, value, length in containers.values():
            if len(value) != length:
                raise MpidlError(f"its layers pass values to later layers in the argument {name}")

    def _skip_layer(self, is_previous: bool, hidden_states: Tensor, *_: Any, **__: Any) -> Tensor:
        if not is_previous:
            return hidden_states
        assert self._received is not None
        if self._received.dtype == ml_dtypes.bfloat16:
            received = torch.tensor(self._received.view(np.int16)).view(torch.bfloat16)
        else:
            received = torch.tensor(self._received)
        padding = 0, 0, 0, hidden_states.shape[-2] - received.shape[-2]
        return torch.nn.functional.pad(received.to(hidden_states.device), padding)

    def run(
        self, forward: Callable[[], Tensor], received: NDArray[Any] | None, rows: int
    ) -> Tensor | NDArray[Any]:
        """Return the result of `forward` on the last stage, and else the hidden states to send.

        Args:
            received: The hidden states from the previous stage.
            rows: The number of leading tokens that are not padding.
        """
        self._received = received
        try:
            return forward()
        except _StageEnd as end:
            hidden = end.args[0][..., :rows, :].cpu().contiguous()
        is_bfloat16 = hidden.dtype == torch.bfloat16
        array: NDArray[Any] = (hidden.view(torch.int16) if is_bfloat16 else hidden).numpy()
        return array.view(ml_dtypes.bfloat16) if is_bfloat16 else array


def _end_stage(layer: Module, inputs: object, output: object) -> None:
    if not isinstance(output, Tensor):
        what = f"a pipeline needs layers that return one tensor, got {type(output).__name__}"
        raise ConfigError(what, option="--parallel", remedy=USE_SHARD)
    raise _StageEnd(output)
