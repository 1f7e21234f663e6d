"""The known reasons why `mpidl check` finds different results, and their remedies."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import msgspec

from mpidl.config import Config

_ONE_PASS = "or train on one rank with train.micro_batches = 1"
_CAUSES = {
    "loss": (
        "the loss is not a mean over samples, but it is computed per micro-batch and averaged",
        f"remove train.loss_per_micro_batch, return a mean or a pair (sum, count), {_ONE_PASS}",
    ),
    "targets": (
        "the loss seems to be written for another shape of the targets, and broadcasts them",
        "reshape them in the loss, as the warning above shows",
    ),
    "term": (
        "training_step does not return a mean over samples: {}",
        "return (sum, count) for a mean over tokens, atoms or weights, a list for a sum of such "
        "terms, and use step.gather where samples interact",
    ),
    "state": (
        "the module has state{} that advances in every forward pass, so once per micro-batch and "
        "from that micro-batch's samples only",
        f"update the state independently of the batch, {_ONE_PASS}",
    ),
    "mixing": (
        "the output for a sample depends on the other samples of its micro-batch",
        f"compute each sample independently, or use batch norm for batch statistics, {_ONE_PASS}",
    ),
    "batch norm": (
        "batch norm takes its statistics over one micro-batch of each rank, not the global batch",
        "",
    ),
    "micro-batches": ("the result depends on how the batch is split into micro-batches", ""),
    "local batch norm": (
        "batch norm is not synchronized: each rank normalizes with its own samples",
        "",
    ),
    "strategy": ("[sync] approximates the gradient of the global batch ({})", ""),
    "activations": ("pipeline stages round the activations that they send", ""),
    "unseeded": (
        "two runs with the same seed differ: the dataset or the model uses unseeded random "
        "numbers, the clock, or global state",
        "draw random numbers from PyTorch's default generator, which mpidl seeds, and keep state "
        "in buffers",
    ),
    "unsaved": (
        "the model has state that checkpoints do not hold, such as a plain Python attribute",
        "keep the state in a buffer (register_buffer), or return it from get_extra_state",
    ),
    "reloaded": (
        "the model has state that checkpoints do not hold, or uses unseeded random numbers",
        "keep state in buffers (register_buffer) or return it from get_extra_state, and draw "
        "random numbers from PyTorch's default generator",
    ),
    "unknown": (
        "unknown: none of the experiments explains the difference",
        "look for code that depends on the batch size, the rank or the gradient of a micro-batch; "
        "if there is none, report a bug in mpidl",
    ),
}


class Cause(msgspec.Struct, frozen=True):
    """Why two computations differ, and what to change in the code."""

    text: str
    remedy: str

    @classmethod
    def of(cls, name: str, detail: str = "") -> Cause:
        """Return the known cause with this name, with `detail` inserted into its description."""
        text, remedy = _CAUSES[name]
        return cls(text.format(detail), remedy)


class Randomness(msgspec.Struct, frozen=True):
    """The random numbers that a model draws in training.

    Attributes:
        replaceable: Whether the model draws random numbers that the check can fix.
        others: Sources that the check cannot fix.
        axes: The kinds of the axes of each draw, for `FixedRandomness`.
        constant: The draws of uniform numbers, as for a mask, that can only be made constant.
    """

    replaceable: bool = False
    others: tuple[str, ...] = ()
    axes: dict[str, str] = {}
    constant: tuple[str, ...] = ()


@dataclass(frozen=True)
class Experiment:
    """A change of settings that eliminates one possible cause of a mismatch.

    Attributes:
        settings: The change, for `with_settings`.
        advice: The change as the user writes it.
        cause: The cause of the mismatch, if the success of this change is enough to identify it.
    """

    settings: dict[str, Any]
    advice: str
    cause: Cause | None = None


def list_experiments(config: Config, ranks: int) -> Iterator[Experiment]:
    """Yield the setting changes to try if a job's results differ from the reference run."""
    sync = config.sync
    compression = getattr(getattr(sync.options, "compression", None), "name", "none")
    if compression != "none":
        cause = Cause.of("strategy", f"{compression} compression")
        yield Experiment({"sync.compression": "none"}, 'sync.compression = "none"', cause)
    if sync.strategy not in ("allreduce", "zero") or getattr(sync.options, "masked", False):
        cause = Cause.of("strategy", "masking" if sync.strategy == "allreduce" else sync.strategy)
        advice = "sync.masked = false" if sync.strategy == "allreduce" else ""
        yield Experiment({"sync": {}}, advice or 'sync.strategy = "allreduce"', cause)
    if config.parallel.activations != "exact":
        advice = 'parallel.activations = "exact"'
        yield Experiment({"parallel.activations": "exact"}, advice, Cause.of("activations"))
    if ranks > 1 and getattr(config.model.options, "synchronized", True) is False:
        cause = Cause.of("local batch norm")
        yield Experiment({"model.synchronized": True}, "model.synchronized = true", cause)
    if config.train.micro_batch_count > 1:
        yield Experiment({"train.micro_batches": 1}, "train.micro_batches = 1")
