"""Fault tolerance and its `[fault]` settings, fault injection, and diagnosis of failed jobs."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta

from mpidl.options import Place, Section


class FaultConfig(Section, frozen=True):
    """Fault tolerance: how a run continues after ranks fail. Requires `mpirun --with-ft ulfm`.

    Attributes:
        mode: Response to a rank failure. "off": the job ends and can be resumed. "shrink": training
            continues with the surviving ranks. "spare": idle spare ranks replace the failed ranks;
            once no spares are left, the job shrinks.
        spares: Number of the job's ranks that start as idle spares.
        min_ranks: Minimum number of training ranks. The job ends if fewer survive.
        copy_steps: Number of steps between in-memory backups of sharded state on other ranks. At
            most this many steps are repeated after a failure.
    """

    NEEDS: ClassVar[dict[str, tuple[str, tuple[str, ...]]]] = {"spares": ("mode", ("spare",))}

    mode: Literal["off", "shrink", "spare"] = "off"
    spares: Annotated[int, Meta(ge=0)] = 0
    min_ranks: Annotated[int, Meta(ge=1)] = 1
    copy_steps: Annotated[int, Meta(ge=1)] = 50

    def check(self, place: Place) -> None:
        """Check that mode "spare" has at least one spare rank."""
        if self.mode == "spare" and not self.spares:
            remedy = f"set {place.name('spares')} = 1, and start one rank more"
            raise place.error(
                'mode "spare" requires spare ranks, but spares is 0', "spares", remedy=remedy
            )
