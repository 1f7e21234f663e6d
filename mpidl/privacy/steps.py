"""What makes the steps of a run private, from its section `[privacy]`."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from mpidl.comm.context import Context
from mpidl.data.order.poisson import PoissonSampler
from mpidl.data.order.sampler import LaneSampler
from mpidl.errors import ConfigError
from mpidl.nn import Forward, Loss, Model
from mpidl.privacy.accounting import Guarantee, Mechanism, calibrate
from mpidl.privacy.noise import GaussianNoise, share_key
from mpidl.privacy.passes import ClippedPasses
from mpidl.privacy.section import PrivacyConfig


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
