"""The [sync] section: the strategy, and the warmup and recipe of the lossy methods."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal

from msgspec import Meta

from mpidl.base.registry import Choice, Registry
from mpidl.errors import ConfigError
from mpidl.options import LARGEST, NotNegative, NotNegativeNumber, OneOf, Place
from mpidl.sync import STRATEGIES, RunInfo

WARMUP_LENGTHS = ("warmup_steps", "warmup_epochs")


class SyncConfig(Choice, frozen=True):
    """Data parallelism: how ranks synchronize. The strategy's options go in the same section.

    Attributes:
        strategy: Data parallelism strategy. "allreduce" corresponds to DDP; "zero" is sharded data
            parallel training, and FSDP with stage = 3. See docs/reference/strategies.md.
        watchdog: Timeout in seconds after which waiting ranks report the missing ranks and abort
            the job. 0 disables it. "auto" uses MPIDL_WATCHDOG if set, or else learns a timeout for
            each phase of the run (docs/reference/timeouts.md).
        recipe: Use the recommended recipe for compression, local_sgd or gossip: a warmup, and
            corrections for the method and the optimizer (docs/reference/strategies.md). True
            by default if the method has a recipe.
        warmup_steps: Steps with an exact all-reduce of the gradients before compression, local_sgd
            or gossip begins. By default 0, or the recipe's fraction of the run.
        warmup_epochs: The length of that warmup in epochs, instead of warmup_steps.
        by_node: Combine the ranks of each node exactly, and compress or gossip only between nodes.
            For parameters in host memory. True by default.
    """

    KEY: ClassVar[str] = "strategy"
    REGISTRY: ClassVar[Registry[Any]] = STRATEGIES
    _OVERRIDABLE: ClassVar[tuple[str, ...]] = ("recipe", "by_node", *WARMUP_LENGTHS)

    strategy: Annotated[str, OneOf(STRATEGIES)] = "allreduce"
    watchdog: NotNegativeNumber | Literal["auto"] = "auto"
    recipe: bool | None = None
    warmup_steps: NotNegative | None = None
    warmup_epochs: Annotated[float, Meta(ge=0, le=LARGEST)] | None = None
    by_node: bool | None = None

    def check(self, place: Place) -> None:
        """Reject two lengths of the warmup, and note the settings that the method does not use."""
        if self.by_node and not self._knows_nodes:
            place.note(
                f"{place.name('by_node')} has no effect: it works with compression and gossip only"
            )
        lengths = [name for name in WARMUP_LENGTHS if getattr(self, name) is not None]
        if self._recipe_warmup is None:
            unused = ["recipe", *lengths] if self.recipe else lengths
            for name in unused:
                place.note(
                    f"{place.name(name)} has no effect: it works with compression, local_sgd and "
                    "gossip only"
                )
            return
        if self.recipe and not self._recipe_warmup:
            place.note(f"{place.name('recipe')} has no effect: {self._method} needs no recipe")
        if self._start_epoch:
            lengths.append("start_epoch")
        if len(lengths) > 1:
            raise place.error(
                f"{' and '.join(map(place.name, lengths))} each set the length of the warmup",
                lengths[0],
                remedy="keep one of them",
            )

    @property
    def _recipe_warmup(self) -> float | None:
        fraction: float | None = self.chosen._recipe_warmup(self.options)
        return fraction

    @property
    def _knows_nodes(self) -> bool:
        """Whether `by_node` applies to the method."""
        is_compressed = self.strategy == "allreduce" and self._method != "none"
        return is_compressed or self.strategy == "gossip"

    @property
    def _start_epoch(self) -> float:
        return getattr(self.options, "start_epoch", 0.0)

    @property
    def _method(self) -> str:
        """The name of the compressor if there is one, and otherwise of the strategy."""
        name: str = getattr(getattr(self.options, "compression", None), "name", self.strategy)
        return name


def count_warmup_steps(
    sync: SyncConfig, epoch_steps: int, total_steps: int, optimizer: str = ""
) -> int:
    """Return the number of exact steps with which a lossy method starts.

    Args:
        total_steps: The length of the run; 0 in a user's training loop, where it is unknown.
        optimizer: The name in [optim]; "" if the run has another optimizer.

    Raises:
        ConfigError: The warmup depends on a length that is unknown.
    """
    fraction = sync._recipe_warmup
    if fraction is None:
        return 0
    if sync._start_epoch:
        return int(sync._start_epoch * epoch_steps)
    if sync.warmup_steps is not None:
        return sync.warmup_steps
    if sync.warmup_epochs is not None:
        if sync.warmup_epochs and not total_steps and epoch_steps == 1:
            raise _unknown_length("warmup_epochs", "an epoch", "pass warmup_steps instead")
        return int(sync.warmup_epochs * epoch_steps)
    if sync.recipe and fraction and not total_steps:
        remedy = f"also pass warmup_steps, about {fraction:.0%} of the loop's steps"
        raise _unknown_length("recipe", "the run", remedy)
    if not sync.recipe or needs_no_recipe(sync, optimizer):
        return 0
    return int(fraction * total_steps)


def has_relative_warmup(sync: SyncConfig) -> bool:
    """Return whether the warmup is the recipe's fraction of the run."""
    has_length = (
        sync._start_epoch or sync.warmup_steps is not None or sync.warmup_epochs is not None
    )
    return bool(sync.recipe and sync._recipe_warmup and not has_length)


def needs_no_recipe(sync: SyncConfig, optimizer: str) -> bool:
    """Return whether a method that has a recipe gains nothing from it with this optimizer."""
    return optimizer == "sgd" and sync._method in ("topk", "powersgd", "local_sgd", "gossip")


def _unknown_length(name: str, what: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"{name} needs the number of steps of {what}, which is unknown in a training loop",
        setting=f"sync.{name}",
        remedy=remedy,
        agreed=True,
    )


def add_warmup(sync: SyncConfig, run: RunInfo) -> RunInfo:
    """Return `run` with the warmup, the recipe and the rule for nodes that `sync` selects."""
    steps = count_warmup_steps(sync, run.epoch_steps, run.total_steps, run.optimizer)
    recipe = bool(sync.recipe and sync._recipe_warmup)
    return replace(run, warmup_steps=steps, recipe=recipe, by_node=bool(sync.by_node))


def recommend_recipe(sync: SyncConfig, ranks: int) -> Iterator[str]:
    """Yield a note if a user's training loop with Adam should select the recipe."""
    fraction = sync._recipe_warmup
    if fraction and sync.recipe is None and ranks > 1:
        setting = f"recipe=True, with warmup_steps at about {fraction:.0%} of all steps,"
        yield (
            f"with Adam, {sync._method} can end at a much higher loss than an exact all-reduce; "
            f"{setting} avoids most of that (docs/reference/strategies.md#the-recipe)"
        )
