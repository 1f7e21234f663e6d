"""Sets up the DP-SGD steps of a run: sampling, Gaussian noise, and checks on resuming."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.config.privacy import Guarantee, Mechanism, PrivacyConfig, calibrate
from mpidl.data.loading.poisson import PoissonSampler
from mpidl.data.loading.sampler import LaneSampler
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, Forward, Loss, Model
from mpidl.sync import Strategy
from mpidl.sync.conflicts import reject_conflicts
from mpidl.train.privacy.passes import ClippedPasses

KEY_BITS = 128
NOISE = 1 << 63  # Philox counter word for noise; sampling streams use the epoch number there


def share_key(context: Context, seed: int | None) -> int:
    """Return a secret random key that is the same on all ranks and never stored. Collective.

    Args:
        seed: A fixed seed to return instead, for tests.
    """
    if seed is not None:
        return seed
    return int(
        context.on_root(lambda: f"{secrets.randbits(KEY_BITS):x}", "drawing a secret", str), 16
    )


class GaussianNoise:
    """Adds noise to the all-reduced gradients before the optimizer step.

    All ranks draw identical noise, so it is added once regardless of the number of ranks.

    Args:
        key: The secret key of the generator, the same on all ranks.
        deviation: Standard deviation of each element.
    """

    def __init__(self, key: int, deviation: float) -> None:
        self.deviation = deviation
        self._key = key

    def add(self, strategy: Strategy) -> None:
        """Add noise to the gradient shard that this rank's optimizer updates."""
        shard = strategy.shard
        noise = shard.ops.xp.empty_like(shard.gradients)
        step = strategy.optimizer.count if strategy.optimizer else 0
        strategy.load_shard(self._draw(strategy.parameters, step), noise)
        shard.gradients += noise

    def _draw(self, parameters: FlatParameters, step: int) -> NDArray[Any]:
        """Draw noise for the whole flat buffer, leaving the padding between parameters zero."""
        random = np.random.Generator(np.random.Philox(key=self._key, counter=[0, 0, step, NOISE]))
        noise = np.zeros(parameters.length, parameters.dtype)
        for slot in parameters.slots.values():
            size = slot.stop - slot.start
            noise[slot.start : slot.stop] = self.deviation * random.standard_normal(size)
        return noise


@dataclass(frozen=True)
class PrivateSteps:
    """The parts of a DP-SGD training step: batch sampling, gradient clipping and noise.

    Attributes:
        key: The secret key for Poisson sampling.
    """

    mechanism: Mechanism
    noise: GaussianNoise
    key: int

    def passes(self, model: Model, loss: Loss, through: Forward | None) -> ClippedPasses:
        """Return the `ClippedPasses` that compute the model's clipped per-sample gradients.

        Raises:
            ConfigError: The model has batch norm, which couples the gradients of different samples.
        """
        for layer in model.walk():
            if layer.has_batch_statistics:
                reject_conflicts({"privacy": True, "batch_norm": True}, where=layer.name)
        clip, batch = self.mechanism.clip, self.mechanism.batch
        return ClippedPasses(model, loss, clip=clip, batch=batch, through=through)

    def sampler(self, sampler: LaneSampler) -> LaneSampler:
        """Return a Poisson sampler over the same data, or `sampler` itself if it shuffles."""
        if self.mechanism.sampling == "shuffle":
            return sampler
        return PoissonSampler.like(sampler, self.key)

    def check_order(self, changed: str) -> None:
        """Reject changing the data order in mid-epoch, which could use a sample twice in an epoch.

        Args:
            changed: Names of the settings that changed, for the error message.

        Raises:
            ConfigError: On every rank, if sampling is "shuffle".
        """
        if self.mechanism.sampling == "shuffle":
            raise ConfigError(
                f"{changed} changed within an epoch: some samples would count twice",
                setting="privacy.sampling",
                remedy="keep the order of the data until the epoch has ended",
                agreed=True,
            )

    def epsilon(self, steps: int, context: Context) -> float | None:
        """Return the epsilon spent by `steps` steps, on every rank. Collective."""
        spent: float | None = context.on_root(
            lambda: self.mechanism.epsilon(steps), "accounting for privacy", float | None
        )
        return spent

    def guarantee(self, steps: int) -> Guarantee:
        """Return the model's privacy guarantee after `steps` steps."""
        return Guarantee(self.mechanism.epsilon(steps), self.mechanism)


def prepare(
    config: PrivacyConfig, samples: int, batch: int, steps: int, context: Context
) -> PrivateSteps | None:
    """Calibrate the noise and set up private steps; return None if privacy is off. Collective.

    Args:
        samples: Number of training samples.
        batch: Global batch size.
        steps: Number of optimizer steps in the whole run.

    Raises:
        ConfigError: On every rank, if no noise multiplier achieves the requested epsilon.
    """
    if not config.is_on:
        return None
    given = Mechanism(
        clip=config.clip,
        noise=config.noise,
        sampling=config.sampling,
        samples=samples,
        batch=batch,
        delta=config.delta or 0.1 / samples,
        accountant=config.accountant,
        seeded=config.seed is not None,
    )

    def complete() -> Mechanism:
        calibrated = calibrate(given, steps, config.epsilon) if config.epsilon else given
        calibrated.epsilon(steps)  # fail now if dp-accounting is missing, not at a checkpoint
        return calibrated

    mechanism = context.on_root(complete, "choosing the noise", Mechanism)
    key = share_key(context, config.seed)
    noise = GaussianNoise(key, mechanism.noise * mechanism.clip / batch)
    return PrivateSteps(mechanism, noise, key)


def check_resumed(saved: Guarantee | None, now: PrivateSteps | None, where: str) -> None:
    """Reject resuming with different privacy settings, which would falsify the accounting.

    Args:
        saved: The guarantee in the checkpoint, or None if that run was not private.
        now: The private steps of the resuming run, or None.
        where: The checkpoint file, for the error message.

    Raises:
        ConfigError: On every rank, if the mechanisms differ.
    """
    before, here = (saved.mechanism if saved else None), (now.mechanism if now else None)
    if before and here:  # how the same steps are accounted for may change
        before = msgspec.structs.replace(before, delta=here.delta, accountant=here.accountant)
    if before == here:
        return
    if before is None or here is None:
        what = "differentially private, but this one is not"
        if here:
            what = "not differentially private, but this one is"
        remedy = "keep the section [privacy] as it was, or start a new run"
    else:
        names = [
            name
            for name in Mechanism.__struct_fields__
            if getattr(before, name) != getattr(here, name)
        ]
        what = "private with different settings: " + ", ".join(
            f"{name} was {getattr(before, name)}, now {getattr(here, name)}" for name in names
        )
        remedy = (
            f"set privacy.noise = {before.noise!r} instead of epsilon to train for longer, and "
            "keep the rest of [privacy], the batch size and the data; or start a new run"
        )
    raise ConfigError(
        f"the run to resume is {what}", where=where, remedy=remedy, agreed=True, setting="privacy"
    )
