"""What a checkpoint records about the calls of its PyTorch module. Imports no PyTorch."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Sizes = Annotated[tuple[_Count, ...], msgspec.Meta(max_length=32)]


class ModuleCall(msgspec.Struct, frozen=True):
    """How training has called a module, and what it returned. Inference needs no trial then.

    Shapes and counts refer to one sample. `ModuleTrial`, `Arguments` and `Effects` describe the
    attributes that are not listed here.

    Attributes:
        outputs: The number of outputs for which the module was constructed.
        is_converted: Whether the module runs only after its conversion to float32.
        validation_samples: The size of the run's validation set; 0 if it has none.
        lazy_shapes: The shapes of its tensors, if only real samples could create its lazy ones.
    """

    shape: _Sizes
    dtype: Literal["float32", "float64", "int64"]
    field_dtypes: dict[str, str]
    adds_channel: bool
    precision: str
    is_converted: bool
    outputs: _Count
    output: _Sizes
    needs_autograd: bool
    has_batch_statistics: bool
    harmless: tuple[str, ...]
    resized: tuple[str, ...]
    has_changes: bool
    flops: float
    kept: _Count
    created: _Count
    validation_samples: _Count = 0
    is_contiguous: bool | msgspec.UnsetType = msgspec.UNSET  # stored only if it is true
    lazy_shapes: dict[str, _Sizes] | msgspec.UnsetType = msgspec.UNSET

    def resize(self, shape: _Sizes, old_target: _Sizes, new_target: _Sizes) -> ModuleCall | None:
        """Return the call for another input shape, if its output has the axes that change."""
        if new_target == old_target:
            return msgspec.structs.replace(self, shape=shape)
        pairs = enumerate(zip(old_target, new_target, strict=True))
        axes = 1 + max(axis for axis, (old, new) in pairs if old != new)
        if self.output[:axes] != old_target[:axes]:
            return None
        output = (*new_target[:axes], *self.output[axes:])
        return msgspec.structs.replace(self, shape=shape, output=output)
