"""Verifies the restarts of `State` and the callbacks, and notices weights that are not finite.

Each rank stores its fingerprint in the checkpoint, so this works under any launcher.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, ClassVar

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor
from torch.optim import Optimizer

from mpidl.base.accelerator.checksums import HostChecksums, dense_tensor
from mpidl.launch.observer import report_finding
from mpidl.launch.verify.history import ORDER, FingerprintHistory, Matches, all_match
from mpidl.launch.verify.script import active_verification
from mpidl.launch.verify.verifier import ExpectedRestart, RestartVerifier
from mpidl.torch.batches.order import order_checks
from mpidl.torch.gradients.tracking import optimized_tensors


def _trains_any(parameters: Callable[[], Iterable[Tensor]], optimizer: Optimizer) -> bool:
    return not set(map(id, parameters())).isdisjoint(map(id, optimized_tensors(optimizer)))


def _further_parts(dropped: Iterable[str]) -> Matches:
    order: Matches = {ORDER: all_match(order_checks)} if order_checks else {}
    return order | dict.fromkeys(dropped, False)


class LoopVerification:
    """The fingerprints of one loop or Trainer.

    Args:
        parameters: Returns the saved parameters. Every optimizer that trains one of them is
            verified, also if it is not saved.

    Attributes:
        is_used: Whether this process has any, so that `mpidl check` expects exact restarts.
    """

    is_used: ClassVar[bool] = False

    def __init__(self, parameters: Callable[[], Iterable[Tensor]]) -> None:
        self._verifier = RestartVerifier(partial(_trains_any, parameters))
        self._parameters = parameters
        self._has_saved = False
        LoopVerification.is_used = True
        order_checks.are_judged = True

    @property
    def has_failed(self) -> bool:
        """Return whether this rank's restart has lost state, so that it must not save."""
        return self._verifier.failure is not None

    def require_restored(self) -> None:
        """Raise CheckpointError if `has_failed`."""
        self._verifier.require_restored()

    def capture(
        self, rank: int, checksums: HostChecksums, step: int = 0, *, has_optimizer: bool = True
    ) -> bytes:
        """Return the fingerprint to store in a checkpoint, after a Trainer's `step` if given."""
        verifier = self._verifier
        verifier.rank = rank
        # The step after the first checkpoint shows whether the script changes weights in between.
        verifier.note_save(checksums, is_final=self._has_saved)
        self._has_saved = True
        is_current = verifier.is_saving or verifier.expected is not None
        latest = verifier.history.checkpoints[-1:] if is_current else []
        latest = [
            replace(each, step=step or each.step, has_optimizer=has_optimizer) for each in latest
        ]
        encoded = msgspec.json.encode(replace(verifier.history, checkpoints=latest))
        if latest and (script := active_verification()) is not None:
            # A restart that finds no checkpoint is then reported too.
            script.verifier.history = FingerprintHistory.decode(encoded)
            script.store()
        return encoded

    def expect(
        self,
        saved: bytes | None,
        rank: int,
        step: int = 0,
        dropped: Iterable[str] = (),
        *,
        has_edits: bool = False,
    ) -> None:
        """Verify the next optimizer step against the result of `capture`, if there is one.

        Args:
            dropped: The names of parts that are known not to be restored.
            has_edits: The script has edited a value of an optimizer, such as its learning rate.
        """
        history = FingerprintHistory.decode(saved or b"")
        if has_edits:  # a return to the first rate then shows no lost schedule
            history.initial_rates = ""
        script = active_verification()
        if not list(self._parameters()):  # the script saves its model in another way
            return
        if script is not None:
            script.verifier.expected = None
        order_checks.clear()
        self._verifier.rank = rank
        restart = ExpectedRestart(is_known=True, further_parts=partial(_further_parts, dropped))
        self._verifier.expect(history, step, restart)


@contextmanager
def saving_with_fingerprint() -> Iterator[None]:
    """Return a context in which `mpidl launch` takes no fingerprint of its own."""
    script = active_verification()
    if script is not None:
        script.is_paused = True
    try:
        yield
    finally:
        if script is not None:
            script.is_paused = False


def find_nonfinite(parameters: Mapping[str, Tensor]) -> dict[str, float]:
    """Return NaN or infinity for each trainable parameter that contains such a value."""
    tensors: dict[str, Any] = {}
    sums = {}
    for name, parameter in parameters.items():
        if parameter.requires_grad and (tensor := dense_tensor(parameter)) is not None:
            with suppress(RuntimeError):  # an 8-bit type has no sum
                sums[name] = tensor.sum()
                tensors[name] = tensor
    # A sum needs no memory, but may overflow.
    suspects = {name: tensors[name] for name, total in sums.items() if not torch.isfinite(total)}
    return {
        name: math.nan if tensor.isnan().any() else math.inf
        for name, tensor in suspects.items()
        if not tensor.isfinite().all()
    }


class NanWatch:
    """Finds parameters that have become NaN. One that is NaN from the start may be unused."""

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self._initial = find_nonfinite(parameters)
        self._has_warned = False

    def examine(self, parameters: Mapping[str, Tensor]) -> tuple[bool, bool]:
        """Return whether any parameter of this rank has become NaN, and whether infinite."""
        # Both are single objects, and NaN does not equal itself.
        values = find_nonfinite(parameters).items()
        new = [value for name, value in values if self._initial.get(name) is not value]
        return any(map(math.isnan, new)), math.inf in new

    def warn(self, consequence: str) -> None:
        """Report NaN weights once. Call it on rank 0."""
        if not self._has_warned:
            self._has_warned = True
            report_finding(
                f"the weights have become NaN, so {consequence}. A restart resumes from the last "
                "finite checkpoint; lower the learning rate, or look for bad samples",
                is_warning=True,
            )
