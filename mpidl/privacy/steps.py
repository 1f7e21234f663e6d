"""What makes the steps of a run private, from its section `[privacy]`."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.data.loading.poisson import PoissonSampler
from mpidl.data.loading.sampler import LaneSampler
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, Forward, Loss, Model
from mpidl.privacy.passes import ClippedPasses
from mpidl.privacy.section import Guarantee, Mechanism, PrivacyConfig, calibrate
from mpidl.sync import Strategy

KEY_BITS = 128
NOISE = 1 << 63  # the streams of noise; those of samples have the number of the epoch there


def share_key(context: Context, seed: int | None) -> int:
    """A key of random numbers, the same on all ranks, which is written nowhere. Collective.

    Args:
        seed: A fixed seed in place of a random key, for tests.
    """
    if seed is not None:
        return seed
    return int(
        context.on_root(lambda: f"{secrets.randbits(KEY_BITS):x}", "drawing a secret", str), 16
    )


class GaussianNoise:
    """Adds noise to the sum of the ranks' gradients, before the optimizer sees it.

    Args:
        key: Secret, and equal on all ranks.
        deviation: Standard deviation of each element.
    """

    def __init__(self, key: int, deviation: float) -> None:
        self.deviation = deviation
        self._key = key

    def add(self, strategy: Strategy) -> None:
        """To what this rank's optimizer takes. The same noise whatever the number of ranks."""
        shard = strategy.shard
        noise = shard.ops.xp.empty_like(shard.gradients)
        step = strategy.optimizer.count if strategy.optimizer else 0
        strategy.load_shard(self._draw(strategy.parameters, step), noise)
        shard.gradients += noise

    def _draw(self, parameters: FlatParameters, step: int) -> NDArray[Any]:
        """For the whole model, (parameters length,); none between the parameters."""
        random = np.random.Generator(np.random.Philox(key=self._key, counter=[0, 0, step, NOISE]))
        noise = np.zeros(parameters.length, parameters.dtype)
        for slot in parameters.slots.values():
            size = slot.stop - slot.start
            noise[slot.start : slot.stop] = self.deviation * random.standard_normal(size)
        return noise


@dataclass(frozen=True)
class PrivateSteps:
    """Clips, draws and adds noise as a mechanism says.

    Attributes:
        noise: Adds noise to the sum of the gradients.
        key: The secret key by which samples are drawn.
    """

    mechanism: Mechanism
    noise: GaussianNoise
    key: int

    def passes(self, model: Model, loss: Loss, through: Forward | None) -> ClippedPasses:
        """Passes whose gradients are clipped by sample.

        Raises:
            ConfigError: The gradient of a sample depends on the others of its batch.
        """
        for layer in model.walk():
            if layer.has_batch_statistics:
                raise ConfigError(
                    f"layer {layer.name} normalizes over the batch: the gradient of one sample "
                    "would depend on all others, and could not be clipped alone",
                    setting="privacy.clip",
                    remedy="choose a model without batch norm (cnn, mlp, transformer), or remove "
                    "the section [privacy]",
                )
        clip, batch = self.mechanism.clip, self.mechanism.batch
        return ClippedPasses(model, loss, clip=clip, batch=batch, through=through)

    def sampler(self, sampler: LaneSampler) -> LaneSampler:
        """The order of samples that the mechanism counts on, for the same data and ranks."""
        if self.mechanism.sampling == "shuffle":
            return sampler
        return PoissonSampler.like(sampler, self.key)

    def check_order(self, changed: str) -> None:
        """Refuse to go on within an epoch in another order, where samples may come only once.

        Args:
            changed: The settings that are others now.

        Raises:
            ConfigError: Some would come twice; on every rank, as all have the same settings.
        """
        if self.mechanism.sampling == "shuffle":
            raise ConfigError(
                f"{changed} changed within an epoch: some samples would count twice",
                setting="privacy.sampling",
                remedy="keep the order of the data until the epoch has ended",
                agreed=True,
            )

    def epsilon(self, steps: int, context: Context) -> float | None:
        """What `steps` steps have spent, on every rank. Collective."""
        found: float | None = context.on_root(
            lambda: self.mechanism.epsilon(steps), "accounting for privacy", float | None
        )
        return found

    def guarantee(self, steps: int) -> Guarantee:
        """What a model promises after `steps` steps."""
        return Guarantee(self.mechanism.epsilon(steps), self.mechanism)


def prepare(
    config: PrivacyConfig, samples: int, batch: int, steps: int, context: Context
) -> PrivateSteps | None:
    """What the steps of a run need; None where it is not private. Collective.

    Args:
        samples: The number of training samples.
        batch: Samples of a step over all ranks.
        steps: The number of optimizer steps in the whole run.

    Raises:
        ConfigError: There is no noise that keeps to epsilon; on all ranks.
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
        found = calibrate(given, steps, config.epsilon) if config.epsilon else given
        found.epsilon(steps)  # a missing library is missed now, and not at the first checkpoint
        return found

    mechanism = context.on_root(complete, "choosing the noise", Mechanism)
    key = share_key(context, config.seed)
    noise = GaussianNoise(key, mechanism.noise * mechanism.clip / batch)
    return PrivateSteps(mechanism, noise, key)


def check_resumed(saved: Guarantee | None, now: PrivateSteps | None, where: str) -> None:
    """Refuse to go on from a checkpoint of which the accounting would say something wrong.

    Args:
        saved: The guarantee in the checkpoint; None: that run was not private.
        now: The settings of the run that resumes.
        where: The file of the checkpoint, for the message.

    Raises:
        ConfigError: On every rank, as all have read the same.
    """
    before, here = (saved.mechanism if saved else None), (now.mechanism if now else None)
    if before and here:  # how the same steps are accounted for may change
        before = msgspec.structs.replace(before, delta=here.delta, accountant=here.accountant)
    if before == here:
        return
    if before is None or here is None:
        what = (
            "not differentially private, but this one is"
            if here
            else ("differentially private, but this one is not")
        )
        remedy = "keep the section [privacy] as it was, or start a new run"
    else:
        names = [
            name
            for name in Mechanism.__struct_fields__
            if getattr(before, name) != getattr(here, name)
        ]
        what = "private in another way: " + ", ".join(
            f"{name} was {getattr(before, name)}, now {getattr(here, name)}" for name in names
        )
        remedy = (
            f"set privacy.noise = {before.noise!r} instead of epsilon to train for longer, and "
            "keep the rest of the section, the batch and the data; or start a new run"
        )
    raise ConfigError(
        f"the run to resume is {what}", where=where, remedy=remedy, agreed=True, setting="privacy"
    )
