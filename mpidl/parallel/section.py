"""The section [parallel] of a run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta
from msgspec.structs import replace

from mpidl.options import LARGEST, OneOf, Place, Positive, Section
from mpidl.registry import Registry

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
    """How a model that is too large for one rank is divided.

    The product of all sizes is the number of ranks. One of them may be -1: as many as there are
    ranks for; `data` is then 1 if it is not set.

    Attributes:
        data: Replicas of the model, each with other samples; -1, here or for another axis: as many
            as there are ranks for.
        tensor: Ranks that divide the parameters of each layer.
        pipeline: Stages that the layers are cut into.
        sequence: Ranks that divide each sample: the tokens of a text, the rows of a field.
        expert: Ranks that divide the experts of the model; each has samples of its own.
        schedule: Order of the passes: "1f1b" keeps the activations of few micro-batches, "gpipe"
            those of all; "interleaved" lets ranks with several stages wait less, and "zero-bubble"
            computes gradients of parameters while others would wait.
        chunks: Stages of each rank, with "interleaved".
        cut: What the stages have about the same of; "measured": seconds, found out at the start.
        cut_at: Names of the first layers of the stages but the first, in place of `cut`.
        activations: How stages send them and their gradients: "exact", or rounded for networks that
            are slower than the ranks.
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
        """Ranks on each axis but that of the data."""
        return {
            "expert": self.expert,
            "pipeline": self.pipeline,
            "sequence": self.sequence,
            "tensor": self.tensor,
        }

    @property
    def divides_model(self) -> bool:
        """Whether several ranks have one model together."""
        return any(size != 1 for size in self.sizes.values())

    def over(self, ranks: int) -> ParallelConfig:
        """With numbers in place of a -1, but for that of `data`.

        Raises:
            ConfigError: So many ranks cannot be divided so.
        """
        if -1 not in self.sizes.values():
            return self
        from mpidl.parallel.mesh import Mesh

        return replace(self, **vars(Mesh.over(ranks, data=self.data, **self.sizes)))

    def gives_same_parts(self, other: ParallelConfig) -> bool:
        """Whether each of as many ranks surely has the part of the model that it has with `other`.

        Measured times, and the stages cut by them, are others in each job.
        """
        measured = self.pipeline > 1 and self.cut == "measured" and not self.cut_at
        names = ("sizes", "chunks", "cut", "cut_at")
        return not measured and all(getattr(self, name) == getattr(other, name) for name in names)

    def say_ineffective(self, tree: Mapping[str, Any], place: Place) -> None:
        """Note what is about stages where there is only one."""
        for key in ("schedule", "chunks", "cut", "cut_at", "activations"):
            if self.pipeline == 1 and key in tree:
                place.note(f"{place.name(key)} has no effect: {place.name('pipeline')} is 1")

    def check(self, place: Place) -> None:
        """Numbers of ranks are positive, or one of them is -1."""
        sizes = {"data": self.data, **self.sizes}
        for name, size in sizes.items():
            if size < 1 and size != -1:
                raise place.error(
                    f"{place.name(name)} is {size}",
                    name,
                    remedy="give at least 1, or -1 for as many as there are ranks for",
                )
        filled = [name for name, size in self.sizes.items() if size == -1]
        if len(filled) > 1:
            raise place.error(
                f"{' and '.join(map(place.name, filled))} are both -1",
                filled[0],
                remedy="give numbers for all axes but one",
            )
