"""The options with which a run or a predictor constructs a user's module. Imports no PyTorch."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mpidl.base.usercode.module_call import ModuleCall


@dataclass(eq=False)
class ConstructionOptions:
    """Options for the modules that are constructed within `constructing`.

    Attributes:
        seed: Seed of the first instance.
        precision: The precision in which the module will run.
        samples: The size of the largest micro-batch, which limits the test passes.
        trains: The initial values of the parameters will be needed.
        only_evaluates: The module will never run in training mode, so its test passes need not.
        call: A checkpoint's record, which replaces the test passes for its input shape.
        external: Whether frozen parameters stay outside the flat buffers. If None, they do if any
            has 16 bits, or if ZeRO stage 3 can shard them.
        frozen: The patterns of `model.frozen` whose parameters may be external too.
        flat: The parameters that a checkpoint stores in its flat buffers despite these patterns.
        shards_all: Treat trainable parameters as external too, for sharded inference.
        shards_gradients: Gradients will be freed during the backward pass (ZeRO stage 2).
        conservative: Convert 16-bit parameters to float32, store frozen parameters in the flat
            state buffer, and run test passes on separate instances. This needs more memory, but
            allows every use of a frozen parameter.
        requests: The `ShardingProtocol` that all these modules share, once it exists.
        spare: The arguments and the result of a call of a model function that has returned a large
            module. The next call with these arguments reuses the result.
    """

    seed: int = 0
    precision: str = "float32"
    samples: int = sys.maxsize
    trains: bool = False
    only_evaluates: bool = False
    call: ModuleCall | None = None
    external: bool | None = False
    frozen: Sequence[str] = ()
    flat: Collection[str] = ()
    shards_all: bool = False
    shards_gradients: bool = False
    conservative: bool = False
    requests: Any = None
    spare: tuple[Any, Any] | None = None


_OPTIONS: ContextVar[ConstructionOptions | None] = ContextVar("construction", default=None)


def construction_options() -> ConstructionOptions:
    """Return the options of the innermost `constructing` block, or else the defaults."""
    return _OPTIONS.get() or ConstructionOptions()


@contextmanager
def constructing(**changes: Any) -> Iterator[None]:
    """Change `ConstructionOptions` within a `with` block."""
    token = _OPTIONS.set(replace(construction_options(), requests=None, spare=None, **changes))
    try:
        yield
    finally:
        _OPTIONS.reset(token)
