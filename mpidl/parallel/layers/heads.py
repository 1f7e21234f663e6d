"""Self-attention whose heads are divided among ranks."""

from __future__ import annotations

from dataclasses import replace

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce
from mpidl.errors import ConfigError
from mpidl.nn import ParameterSpec, SelfAttention
from mpidl.nn.layer import Shape
from mpidl.nn.specs import ParameterPart


class DividedHeads(SelfAttention):
    """Has some heads of an attention, and the weights that belong to them.

    Ranks exchange activations once in a forward pass, and once in a backward pass.

    Raises:
        ConfigError: Its heads cannot be divided equally.
    """

    def __init__(self, layer: SelfAttention, group: Group) -> None:
        super().__init__(layer.heads, causal=layer.causal, bias=layer.bias)
        self.group = group
        self.attention = layer.attention
        self._declare_whole = layer.declare
        if self.heads % group.size:
            sizes = [size for size in range(1, self.heads + 1) if self.heads % size == 0]
            raise ConfigError(
                f"{self.heads} heads cannot be divided equally among {group.size} ranks",
                setting="parallel.tensor",
                remedy=f"set parallel.tensor to one of {sizes}, or choose another number of heads",
                agreed=True,
            )

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        width, every = shape[1], self.heads
        dim, own = width // every, every // self.group.size
        part = self.group.rank * own, (self.group.rank + 1) * own
        views: dict[str, tuple[Shape, Shape, int]] = {
            "qkv.weight": ((width, 3 * own * dim), (width, 3, every, dim), 2),
            "qkv.bias": ((3 * own * dim,), (3, every, dim), 1),
            "out.weight": ((own * dim, width), (every, dim, width), 0),
        }
        specs = []
        for spec in self._declare_whole(shape):
            if spec.name in views:
                own_shape, view, axis = views[spec.name]
                spec = replace(
                    spec, shape=own_shape, slab=ParameterPart(spec.shape, view, axis, *part)
                )
            specs.append(spec)
        return specs

    def flops(self, shape: Shape) -> float:
        return super().flops(shape) / self.group.size

    def activation_elements(self, shape: Shape) -> int:
        whole = super().activation_elements(shape)
        return shape[0] * shape[1] + (whole - shape[0] * shape[1]) // self.group.size

    @property
    def own_heads(self) -> int:
        return self.heads // self.group.size

    def project(self, name: str, x: Array) -> Array:
        y = super().project(name, x)
        if name == "out":
            all_reduce(y.reshape(-1), comm=self.group, name=self.name)
        return y

    def _bias(self, name: str) -> Array | None:
        # what is added to the sum of all ranks is added by one of them
        return super()._bias(name) if name == "qkv" or self.group.rank == 0 else None

    def _project_back(self, name: str, x: Array, dy: Array, dx: Array | None) -> None:
        super()._project_back(name, x, dy, dx)
        if name == "qkv" and dx is not None:
            all_reduce(dx.reshape(-1), comm=self.group, name=self.name)
