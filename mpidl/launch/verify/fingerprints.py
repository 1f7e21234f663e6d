"""Digests optimizers, parameters and splits. Import this module only after PyTorch."""

from __future__ import annotations

import hashlib
import sys
import zlib
from collections.abc import Iterable
from numbers import Real
from typing import Any
from weakref import WeakKeyDictionary, ref

import numpy as np
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, StepLR
from torch.utils.data import ConcatDataset, Subset

from mpidl.base.accelerator.checksums import HostChecksums, dense_tensor, fold_bits
from mpidl.base.patches import private
from mpidl.base.usercode.inspection import attributes_of, is_a, leaves_of
from mpidl.base.usercode.inspection import find_instances as find_instances
from mpidl.launch.steps import parameter_groups
from mpidl.launch.verify.history import BEST_SCORES, Matches, OptimizerFingerprint, short_digest

# Schedulers that cannot continue from the restored learning rate alone
_COUNTING = (
    *("StepLR", "MultiStepLR", "LinearLR", "PolynomialLR"),
    *("CosineAnnealingLR", "OneCycleLR", "SequentialLR"),
)
_schedulers: WeakKeyDictionary[Optimizer, list[ref[LRScheduler]]] = WeakKeyDictionary()


def numbered_parameters(optimizer: Optimizer) -> dict[str, Tensor]:
    """Return the parameters of an optimizer by their position."""
    parameters = (value for group in parameter_groups(optimizer) for value in group["params"])
    return {str(position): value for position, value in enumerate(parameters)}


def numbered_state(optimizer: Optimizer) -> dict[str, Any]:
    """Return the state of an optimizer under names such as "3 exp_avg"."""
    state = attributes_of(optimizer).get("state", {})
    return {
        f"{position} {name}": value
        for position, parameter in numbered_parameters(optimizer).items()
        for name, value in (state.get(parameter) or {}).items()
    }


def list_attributes(optimizer: Optimizer) -> list[str]:
    """Return the names of an optimizer's public counters and tensors, which no digest covers."""
    return [
        name
        for name, value in attributes_of(optimizer).items()
        if not name.startswith("_") and (type(value) in (int, float) or is_a(value, Tensor))
    ]


class PendingDigest:
    """The digest of some tensors and numbers. Only `read` waits for a GPU."""

    def __init__(self, values: Iterable[Any], checksums: HostChecksums | None = None) -> None:
        self._parts: list[bytes | float | Tensor] = []
        for value in values:
            if is_a(value, Real):
                self._parts.append(float(value))
            elif (tensor := dense_tensor(value)) is None:
                continue
            elif tensor.numel() == 1 and not tensor.is_complex():
                # Loading may change the type and the device of a step count.
                self._parts.append(tensor.clone())
            elif tensor.is_cpu:
                self._parts.append((checksums or HostChecksums()).of_tensor(tensor))
            else:
                self._parts.append(fold_bits(tensor))

    def read(self, digits: int = 17) -> str:
        """Return the digest, with numbers rounded to `digits`; "" if there were no values."""
        digest = hashlib.sha256()
        for part in self._parts:
            if isinstance(part, bytes):
                digest.update(part)
            elif isinstance(part, float) or part.numel() == 1:
                digest.update(f"{float(part):.{digits}g} ".encode())
            else:
                digest.update(repr(part.tolist()).encode())
        return digest.hexdigest()[:16] if self._parts else ""


def digest_weights(optimizer: Optimizer, checksums: HostChecksums | None = None) -> PendingDigest:
    """Start to digest the parameters of an optimizer."""
    return PendingDigest(numbered_parameters(optimizer).values(), checksums)


def digest_rates(optimizer: Optimizer) -> PendingDigest:
    """Start to digest the learning rates of an optimizer."""
    return PendingDigest(group.get("lr") for group in parameter_groups(optimizer))


def take_fingerprint(optimizer: Optimizer, checksums: HostChecksums) -> OptimizerFingerprint:
    """Return the fingerprint of this rank's part of an optimizer. This waits for the GPU."""
    state = dict(sorted(numbered_state(optimizer).items()))
    counts = [state.pop(name) for name in list(state) if name.endswith(" step")]
    tensors = map(dense_tensor, numbered_parameters(optimizer).values())
    layout = [(tuple(t.shape), str(t.dtype), t.is_cpu) for t in tensors if t is not None]
    return OptimizerFingerprint(
        layout=short_digest((type(optimizer).__name__, layout)),
        weights=digest_weights(optimizer, checksums).read(),
        state=PendingDigest(leaves_of(state), checksums).read(),
        counts=PendingDigest(counts).read(),
        rates=digest_rates(optimizer).read(OptimizerFingerprint.RATE_DIGITS),
        schedule=_schedule_position(optimizer),
    )


def find_dropped_scores() -> Matches:
    """Return a mismatch if a resumed Lightning Trainer has a best model, but not its score."""
    for package in filter(None, map(sys.modules.get, ("lightning.pytorch", "pytorch_lightning"))):
        for saver in find_instances(package.callbacks.ModelCheckpoint):
            if saver.monitor and saver.best_model_path and not saver.best_k_models:
                return {BEST_SCORES: False}
    return {}


def _schedulers_of(optimizer: Optimizer) -> list[LRScheduler]:
    # Every scheduler adds this key.
    if not any("initial_lr" in group for group in parameter_groups(optimizer)):
        return []
    if optimizer not in _schedulers:
        instances = find_instances(LRScheduler)
        _schedulers[optimizer] = [
            ref(s) for s in instances if vars(s).get("optimizer") is optimizer
        ]
    return [each for reference in _schedulers[optimizer] if (each := reference()) is not None]


def _schedule_position(optimizer: Optimizer) -> int | None:
    positions = [
        int(each.last_epoch)
        for each in _schedulers_of(optimizer)
        if type(each).__name__ in _COUNTING
        # A new StepLR is right if it begins with a period.
        and not (type(each) is StepLR and each.last_epoch and each.last_epoch % each.step_size == 0)
    ]
    return max(positions, default=None)


def has_young_scheduler(optimizer: Optimizer, steps: int) -> bool:
    """Return whether all schedulers of an optimizer have counted at most `steps` steps."""
    ages = [vars(each).get("last_epoch", 0) for each in _schedulers_of(optimizer)]
    return bool(ages) and max(ages) <= steps


def holds_weights(value: object, optimizers: Iterable[Optimizer]) -> bool:
    """Return whether the argument of `torch.save` may contain a model, unlike predictions."""
    shapes = {p.shape for each in optimizers for p in numbered_parameters(each).values()}
    with private.no_subclass_function():
        return not is_a(value, Tensor) and any(
            leaf.shape in shapes if is_a(leaf, Tensor) else type(leaf).__dictoffset__
            for leaf in leaves_of(value)
        )


def selection_checksum(dataset: object, depth: int = 8) -> int:
    """Return a checksum of the indices of the `Subset`s that a dataset consists of, or wraps."""
    parts = attributes_of(dataset) if depth else {}
    checksum = 0
    if is_a(dataset, Subset):
        indices = parts.get("indices")
        array = np.asarray(indices.cpu() if isinstance(indices, Tensor) else indices)
        checksum = 0 if array.dtype.hasobject else zlib.crc32(array.tobytes())
    for part in parts.get("datasets", ()) if is_a(dataset, ConcatDataset) else parts.values():
        if is_a(part, (Subset, ConcatDataset)):
            checksum = zlib.crc32(selection_checksum(part, depth - 1).to_bytes(4), checksum)
    return checksum
