"""Gradient compression: approximate all-reduces that send fewer bytes.

Compressed values generally cannot be summed, and PowerSGD reduces two factors, so each compressor
implements its own communication on top of the collectives.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

from numpy.typing import NDArray

from mpidl.base.registry import Choice, Registry
from mpidl.collectives import Group
from mpidl.collectives.dispatch import goes_by_nccl
from mpidl.comm.transport import is_device
from mpidl.optim import RunState
from mpidl.options import OneOf, Place, Section

# the tensors in a bucket: (start, stop, shape), elements counted from the beginning of the bucket
Layout = Sequence[tuple[int, int, tuple[int, ...]]]


class Compressor(ABC):
    """Approximate sum all-reduce of a float32 bucket.

    Args:
        options: An instance of the class `Options`; None: the defaults.
        seed: Seed of stochastic rounding and random factors.

    Attributes:
        on_device: Whether the compressor accepts GPU buffers. If not, it is given a host copy.
        any_order: Whether results are independent of the order in which buckets are reduced. If
            not, buckets are always sent from the end of the flat buffer to its start.
        sent: Bytes that this rank has put on the wire.
    """

    class Options(Section, frozen=True):
        """Options of every compressor.

        Attributes:
            error_feedback: Add each step's compression error to the next step's gradient.
        """

        error_feedback: bool = True

    on_device = True
    any_order = False
    # Whether `reduce` keeps a CuPy array or a `TensorArray` on its GPU if the group uses NCCL
    _uses_nccl = False
    # The fraction of a run that `sync.recipe` leaves uncompressed; 0 if no recipe is needed
    _recipe_warmup: ClassVar[float] = 0.2

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if not cls.__module__.startswith("mpidl."):  # its methods may expect host packets
            cls._uses_nccl = False

    def __init__(self, options: Any = None, *, seed: int = 0) -> None:
        self.options = options or self.Options()
        self.seed = seed
        self.sent = 0

    @abstractmethod
    def reduce(self, values: NDArray[Any], group: Group, key: str, layout: Layout = ()) -> None:
        """Replace a bucket by its approximate sum over the ranks. Collective.

        Args:
            values: (n,) float32 array on the host or GPU. The result is bitwise identical on all
                ranks.
            key: Identifier of the bucket, the same in every step.
            layout: Tensors of the buffer, for compressors that use their shapes.
        """

    def _use_recipe(self) -> None:
        """Switch on what `sync.recipe` changes after the warmup. Call it before `load_state`."""

    def _enqueue(self, values: Any, group: Group, key: str, layout: Layout = ()) -> None:
        """Run `reduce`, but leave checks that would wait for the GPU to `_check_enqueued`."""
        self.reduce(values, group, key, layout)

    def _check_enqueued(self, group: Group) -> None:
        """Raise the errors of the buckets that `_enqueue` has reduced. Collective."""

    def _stays_on_device(self, values: Any, group: Group) -> bool:
        """Return whether a bucket is compressed on its GPU and sent by NCCL."""
        if not self._uses_nccl or not is_device(values):
            return False
        return group.size == 1 or goes_by_nccl(values, group)

    def state(self) -> RunState:
        """Return a host copy of the compressor's state: residuals, factors and counters.

        Per-bucket arrays are named "kind:bucket".
        """
        return RunState()

    def load_state(self, state: RunState) -> None:
        """Restore the state returned by `state`, removing the entries that are used."""


COMPRESSORS: Registry[type[Compressor]] = Registry(
    "compressor",
    "sync.compression",
    {
        "fp16": "mpidl.compression.quantization:Float16",
        "bf16": "mpidl.compression.quantization:BFloat16",
        "int8": "mpidl.compression.quantization:Int8",
        "sign": "mpidl.compression.quantization:Sign",
        "topk": "mpidl.compression.topk:TopK",
        "powersgd": "mpidl.compression.powersgd:PowerSGD",
    },
)


class CompressionChoice(Choice, frozen=True):
    """Gradient compression settings.

    Attributes:
        name: Gradient compressor to use, or "none".
    """

    REGISTRY: ClassVar[Registry[Any]] = COMPRESSORS
    NONE: ClassVar[str] = "none"

    name: Annotated[str, OneOf(COMPRESSORS, "none")] = "none"

    def create(self, seed: int) -> Compressor | None:
        """Create the selected compressor, or return None for "none".

        Args:
            seed: Seed of stochastic rounding and random factors.
        """
        if self.name == self.NONE:
            return None
        return COMPRESSORS[self.name](self.options, seed=seed)


def create(name: str, *, seed: int = 0, **options: Any) -> Compressor:
    """Create a gradient compressor by name.

    Args:
        name: A name in `COMPRESSORS`.
        seed: Seed of stochastic rounding and random factors.
        options: Fields of its `Options`.

    Raises:
        ConfigError: The name or an option is unknown or invalid.
    """
    where = f"compression.create({name!r})"
    COMPRESSORS.check(name, where)
    checked = COMPRESSORS.options(name).read(options, Place(origin=lambda key: where))
    return COMPRESSORS[name](checked, seed=seed)


__all__ = ["COMPRESSORS", "Compressor", "create"]
