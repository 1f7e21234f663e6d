"""The [parallel] section of a run's configuration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta
from msgspec.structs import replace

from mpidl.base.registry import Registry
from mpidl.options import LARGEST, OneOf, Place, Positive, Section

Size = Annotated[int, Meta(ge=-1, le=LARGEST)]
SCHEDULES: Registry[Any] = Registry(
    "pipeline schedule",
    "parallel.schedule",
    {
        "1f1b": "mpidl.parallel.pipeline.schedule:one_forward_one_backward",
        "gpipe": "mpidl.parallel.pipeline.schedule:gpipe",
        "interleaved": "mpidl.parallel.pipeline.schedule:interleaved",
        "zero-bubble": "mpidl.parallel.pipeline.schedule:zero_bubble",
    },
)


class ParallelConfig(Section, frozen=True):
    """Model parallelism, for models or samples that do not fit on one rank.

    The product of all sizes must equal the number of ranks. One size may be -1 to use all remaining
    ranks; `data` then defaults to 1.

    Attributes:
        data: Data parallelism: number of model replicas. -1, here or on another axis, uses all
            remaining ranks.
        tensor: Tensor parallelism: number of ranks that shard the parameters of each layer.
        pipeline: Pipeline parallelism: number of ranks over which the layers are split into stages.
        sequence: Sequence (context) parallelism: number of ranks that split each sample, by tokens
            or by the rows of a spatial field.
        expert: Expert parallelism: number of ranks that shard the experts of a mixture-of-experts
            model. Each also gets different samples.
        schedule: Pipeline schedule. "1f1b" stores the activations of few micro-batches and "gpipe"
            of all. "interleaved" reduces idle time with several stages per rank. "zero-bubble"
            fills idle time with weight gradient computation.
        chunks: Number of pipeline stages per rank, for the "interleaved" schedule.
        cut: What to balance across pipeline stages: estimated "compute", "parameters", or time
            "measured" at startup.
        cut_at: Name of the first layer of each pipeline stage after the first. Overrides `cut`.
        activations: Format in which stages send activations and their gradients: "exact", or a
            lower precision for slow networks.
    """

    data: int = -1
    tensor: Size = 1
    pipeline: Size = 1
    sequence: Size = 1
    expert: Size = 1
    schedule: Annotated[str, OneOf(SCHEDULES)] = "1f1b"
    chunks: Positive = 1
    cut: Literal["compute", "parameters", "measured"] = "compute"
    cut_at: tuple[str, ...] = ()
    activations: Literal["exact", "float16", "bfloat16", "int8"] = "exact"

    @property
    def sizes(self) -> dict[str, int]:
        """Return the size of each axis except `data`."""
        return {
            "expert": self.expert,
            "pipeline": self.pipeline,
            "sequence": self.sequence,
            "tensor": self.tensor,
        }

    @property
    def divides_model(self) -> bool:
        """Return whether any kind of model parallelism is enabled."""
        return any(size != 1 for size in self.sizes.values())

    def over(self, ranks: int) -> ParallelConfig:
        """Return a copy in which a model-parallel size of -1 is resolved for `ranks` ranks.

        Raises:
            ConfigError: The sizes do not match the number of ranks.
        """
        if -1 not in self.sizes.values():
            return self
        from mpidl.parallel.mesh import Mesh

        return replace(self, **vars(Mesh.over(ranks, data=self.data, **self.sizes)))

    def gives_same_parts(self, other: ParallelConfig) -> bool:
        """Return whether `other` is certain to give every rank the same shard of the model.

        This is never true for measured stage boundaries, which vary between jobs.
        """
        measured = self.pipeline > 1 and self.cut == "measured" and not self.cut_at
        names = ("sizes", "chunks", "cut", "cut_at")
        return not measured and all(getattr(self, name) == getattr(other, name) for name in names)

    def say_ineffective(self, tree: Mapping[str, Any], place: Place) -> None:
        """Report pipeline settings that are given without a pipeline."""
        for key in ("schedule", "chunks", "cut", "cut_at", "activations"):
            if self.pipeline == 1 and key in tree:
                place.note(f"{place.name(key)} has no effect: {place.name('pipeline')} is 1")

    def check(self, place: Place) -> None:
        """Check that all sizes are positive, except for at most one -1."""
        sizes = {"data": self.data, **self.sizes}
        for name, size in sizes.items():
            if size < 1 and size != -1:
                raise place.error(
                    f"{place.name(name)} is {size}, but must be positive or -1",
                    name,
                    remedy="give at least 1, or -1 to use all remaining ranks",
                )
        filled = [name for name, size in self.sizes.items() if size == -1]
        if len(filled) > 1:
            raise place.error(
                f"{' and '.join(map(place.name, filled))} are both -1, but only one size may be",
                filled[0],
                remedy="give numbers for all axes but one",
            )
