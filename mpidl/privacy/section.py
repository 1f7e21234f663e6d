"""The section `[privacy]`."""

from __future__ import annotations

import logging
from functools import cache
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta

from mpidl.errors import ConfigError
from mpidl.extras import load_extra
from mpidl.options import SET, NotNegative, NotNegativeNumber, Place, Section

ACTIVITY = "differential privacy"
PRECISION = 1e-4  # of the noise for a target


class Mechanism(msgspec.Struct, frozen=True):
    """What is done in the steps of a run: epsilon follows from it and their number.

    Attributes:
        clip: Largest norm of the gradient of one sample.
        noise: Standard deviation of the noise, in multiples of clip.
        samples: The number of samples in the data set.
        batch: Expected samples of a step.
        delta: The probability with which the guarantee may fail, between 0 and 1.
        seeded: Whether the noise can be computed by whoever has the configuration.
    """

    clip: float
    noise: float
    sampling: Literal["poisson", "shuffle"]
    samples: int
    batch: int
    delta: float
    accountant: Literal["rdp", "pld"] = "rdp"
    seeded: bool = False

    def epsilon(self, steps: int) -> float | None:
        """What `steps` steps have spent; None where nothing is promised."""
        if self.seeded:
            return None
        if not steps:
            return 0.0
        if self.accountant == "pld":
            accountant = _make_accountant("pld").compose(self.event(steps))
            return float(accountant.get_epsilon(self.delta))
        orders, once = _renyi(msgspec.structs.replace(self, delta=0.5))
        library = load_extra("dp_accounting.rdp.rdp_privacy_accountant", ACTIVITY)
        return float(library.compute_epsilon(orders, once * self.uses(steps), self.delta)[0])

    def uses(self, steps: int) -> int:
        """How often `steps` steps draw on a sample.

        A shuffled sample is in one step of each epoch. Shuffling is not counted in its favor: the
        bounds for Poisson sampling do not hold for it (Chua et al., 2024).
        """
        epoch = -(-self.samples // self.batch)
        return steps if self.sampling == "poisson" else -(-steps // epoch)

    def event(self, steps: int) -> Any:
        """The steps in the words of dp-accounting."""
        library = load_extra("dp_accounting", ACTIVITY)
        once = library.GaussianDpEvent(self.noise)
        if self.sampling == "poisson":
            once = library.PoissonSampledDpEvent(self.batch / self.samples, once)
        return library.SelfComposedDpEvent(once, self.uses(steps))


class Guarantee(msgspec.Struct, frozen=True):
    """What a model promises to those whose samples it was trained on; kept in checkpoints.

    Attributes:
        epsilon: Spent so far; None where nothing is promised.
        mechanism: How samples are drawn, and how much noise is added.
    """

    epsilon: float | None
    mechanism: Mechanism


@cache
def _renyi(mechanism: Mechanism) -> tuple[Any, Any]:
    """Orders and Rényi divergences of one use: those of many are multiples, at no cost."""
    accountant = _make_accountant("rdp").compose(mechanism.event(1))
    return accountant._orders, accountant._rdp


def _make_accountant(name: str) -> Any:
    module = load_extra(f"dp_accounting.{name}", ACTIVITY)
    # it warns of each order that it leaves out, of which there are others
    logging.getLogger("absl").setLevel(logging.ERROR)
    return module.RdpAccountant() if name == "rdp" else module.PLDAccountant()


def calibrate(mechanism: Mechanism, steps: int, epsilon: float) -> Mechanism:
    """The same with the least noise whose `steps` steps spend at most `epsilon`.

    Raises:
        ConfigError: No noise is enough.
    """
    library = load_extra("dp_accounting", ACTIVITY)

    def event(noise: float) -> Any:
        return msgspec.structs.replace(mechanism, noise=noise).event(steps)

    try:
        noise = library.calibrate_dp_mechanism(
            lambda: _make_accountant(mechanism.accountant),
            event,
            epsilon,
            mechanism.delta,
            tol=PRECISION,
        )
    except (ValueError, RuntimeError) as error:
        raise ConfigError(
            f"no noise was found with which {steps} steps spend {epsilon:g}: {error}",
            setting="privacy.epsilon",
            remedy="allow a larger epsilon, or train for fewer steps",
        ) from error
    return msgspec.structs.replace(mechanism, noise=float(noise))


Probability = Annotated[float, Meta(gt=0, lt=1)]


class PrivacyConfig(Section, frozen=True):
    """Differential privacy of the training samples (DP-SGD): see docs/how-to/protection.md.

    Attributes:
        clip: Largest norm of the gradient of one sample; 0: no differential privacy.
        epsilon: What the whole run may spend; the noise follows from it.
        noise: Standard deviation of the noise on the sum of the clipped gradients, in multiples of
            clip; instead of epsilon.
        delta: Probability of the guarantee's failure; by default a tenth of 1 / samples.
        sampling: "poisson": each sample is in each step with the same probability, which counts in
            its favor; "shuffle": once in each epoch, which does not.
        accountant: "rdp": Rényi differential privacy; "pld": privacy loss distributions, tighter
            and slower.
        seed: The seed of noise and sampling, for tests: whoever knows it can remove the noise, so
            no epsilon is reported. By default they are secret and new in each job.
    """

    NEEDS: ClassVar[dict[str, tuple[str, tuple[Any, ...]]]] = dict.fromkeys(
        ("delta", "sampling", "accountant", "seed"), ("clip", SET)
    )

    clip: NotNegativeNumber = 0.0
    epsilon: NotNegativeNumber = 0.0
    noise: NotNegativeNumber = 0.0
    delta: Probability | None = None
    sampling: Literal["poisson", "shuffle"] = "poisson"
    accountant: Literal["rdp", "pld"] = "rdp"
    seed: NotNegative | None = None

    @property
    def is_on(self) -> bool:
        """Whether the run is to be private."""
        return self.clip > 0

    def check(self, place: Place) -> None:
        """Either the noise or its result is given, and gradients are clipped."""
        given = [name for name in ("epsilon", "noise") if getattr(self, name)]
        if given and not self.is_on:
            raise place.error(
                f"{place.name(given[0])} is set, but gradients are not clipped: nothing would be "
                "private",
                given[0],
                remedy=f"set {place.name('clip')}, for example to 1.0",
            )
        if self.is_on and len(given) != 1:
            which = "both are set" if given else "none is set"
            raise place.error(
                f"privacy needs either {place.name('epsilon')} or {place.name('noise')}: {which}",
                "noise" if given else "clip",
                remedy=f"set one of them, for example {place.name('epsilon')} = 3.0",
            )
