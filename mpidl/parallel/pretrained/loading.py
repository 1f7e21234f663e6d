"""Makes `from_pretrained` load only this rank's part of a model."""

from __future__ import annotations

import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch.nn import Module
from torch.nn.modules.module import (
    register_module_module_registration_hook,
    register_module_parameter_registration_hook,
)
from transformers import GenerationMixin

from mpidl.adapter.mapped import releasing_mapped_pages
from mpidl.adapter.memory import KEPT_IF_SHARDED, keep_memory
from mpidl.parallel.pretrained.shards import TensorShards
from mpidl.parallel.pretrained.stages import DecoderStage


@contextmanager
def loading_part(stage: DecoderStage | None, shards: TensorShards | None) -> Iterator[None]:
    """Split the language model that this thread loads in a `with` block.

    transformers constructs a model without weights, calls its `post_init`, and then loads one
    tensor at a time. Layers that are removed before that call are never read, and a tensor is
    sliced when it is assigned.
    """
    thread = threading.get_ident()
    models: list[Module] = []

    def split(model: Any) -> None:
        del model.post_init
        if stage is not None:
            stage.cut(model)
        if shards is not None:
            shards.plan(model)
        model.post_init()

    def notice_model(parent: Any, name: str, child: Module) -> None:
        if not models and isinstance(parent, GenerationMixin) and threading.get_ident() == thread:
            models.append(parent)
            vars(parent)["post_init"] = partial(split, parent)

    keep_memory(KEPT_IF_SHARDED)  # freed copies would leave holes between the weights
    with ExitStack() as stack:
        stack.enter_context(releasing_mapped_pages())
        stack.enter_context(register_module_module_registration_hook(notice_model))
        if stage is not None:  # an adapter also has the layers of the other stages
            stack.enter_context(warnings.catch_warnings())
            warnings.filterwarnings("ignore", ".*unexpected adapter keys")
        if shards is not None:
            stack.enter_context(register_module_parameter_registration_hook(shards.take_slice))
        yield
