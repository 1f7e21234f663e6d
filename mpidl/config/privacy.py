"""The `[privacy]` settings section, and privacy accounting with Google's dp-accounting."""

from __future__ import annotations

import logging
from functools import cache
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta

from mpidl.base.extras import load_extra
from mpidl.errors import ConfigError
from mpidl.options import SET, NotNegative, NotNegativeNumber, Place, Section

ACTIVITY = "differential privacy"
PRECISION = 1e-4  # tolerance of the calibrated noise multiplier


class Mechanism(msgspec.Struct, frozen=True):
    """The parameters of DP-SGD, which determine epsilon together with the number of steps.

    Attributes:
        clip: Maximum norm of a per-sample gradient.
        noise: Noise multiplier: the noise's standard deviation in multiples of `clip`.
        samples: Number of samples in the dataset.
        batch: Expected global batch size.
        delta: Probability with which the guarantee may fail.
        seeded: Whether the noise has a fixed seed, and so can be reproduced from the configuration.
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
        """Return the epsilon spent by `steps` steps, or None if a seed voids the guarantee."""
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
        """Return how many compositions of the Gaussian mechanism `steps` training steps cost.

        With Poisson sampling, each step counts. With shuffling, each epoch counts once, because a
        sample is in one step per epoch. Shuffling gets no privacy amplification, because the bounds
        for Poisson sampling do not hold for it (Chua et al., 2024).
        """
        epoch = -(-self.samples // self.batch)
        return steps if self.sampling == "poisson" else -(-steps // epoch)

    def event(self, steps: int) -> Any:
        """Return the dp-accounting event that describes `steps` steps."""
        library = load_extra("dp_accounting", ACTIVITY)
        once = library.GaussianDpEvent(self.noise)
        if self.sampling == "poisson":
            once = library.PoissonSampledDpEvent(self.batch / self.samples, once)
        return library.SelfComposedDpEvent(once, self.uses(steps))


class Guarantee(msgspec.Struct, frozen=True):
    """The privacy guarantee of a trained model, stored in checkpoints.

    Attributes:
        epsilon: The privacy budget spent so far, or None if there is no guarantee.
    """

    epsilon: float | None
    mechanism: Mechanism


@cache
def _renyi(mechanism: Mechanism) -> tuple[Any, Any]:
    """Return the Rényi orders and the RDP value at each order, for one DP-SGD step.

    The values for n compositions are n times as large.
    """
    accountant = _make_accountant("rdp").compose(mechanism.event(1))
    return accountant._orders, accountant._rdp


def _make_accountant(name: str) -> Any:
    module = load_extra(f"dp_accounting.{name}", ACTIVITY)
    # The accountant warns about each Rényi order that it skips, which is harmless
    logging.getLogger("absl").setLevel(logging.ERROR)
    return module.RdpAccountant() if name == "rdp" else module.PLDAccountant()


def calibrate(mechanism: Mechanism, steps: int, epsilon: float) -> Mechanism:
    """Return the mechanism with the least noise that spends at most `epsilon` in `steps` steps.

    Raises:
        ConfigError: No noise multiplier achieves the target.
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
            f"no noise multiplier keeps {steps} steps within epsilon {epsilon:g}: {error}",
            setting="privacy.epsilon",
            remedy="allow a larger epsilon, or train for fewer steps",
        ) from error
    return msgspec.structs.replace(mechanism, noise=float(noise))


Probability = Annotated[float, Meta(gt=0, lt=1)]


class PrivacyConfig(Section, frozen=True):
    """Differentially private training (DP-SGD); see docs/guide/security.md.

    Attributes:
        clip: Clip each per-sample gradient to this norm. 0 disables differential privacy.
        epsilon: Privacy budget of the whole run; the noise is calibrated to it.
        noise: Noise multiplier, as an alternative to `epsilon`: the standard deviation of the noise
            on the sum of clipped gradients, in multiples of `clip`.
        delta: Probability that the privacy guarantee fails. By default 0.1 / number of samples.
        sampling: "poisson": each sample joins each step independently, which amplifies privacy;
            "shuffle": each sample is used once per epoch, without amplification.
        accountant: "rdp": Rényi differential privacy; "pld": privacy loss distributions, which is
            tighter and slower.
        seed: Fixed seed for noise and sampling, for tests only. Anyone who knows it can remove the
            noise, so no epsilon is reported. By default each job draws a secret seed.
        public_names: Confirms that the categories and class names of the data are public knowledge.
            Checkpoints hold them without noise, so a new run that has such names needs this.
    """

    NEEDS: ClassVar[dict[str, tuple[str, tuple[Any, ...]]]] = dict.fromkeys(
        ("delta", "sampling", "accountant", "seed", "public_names"), ("clip", SET)
    )

    clip: NotNegativeNumber = 0.0
    epsilon: NotNegativeNumber = 0.0
    noise: NotNegativeNumber = 0.0
    delta: Probability | None = None
    sampling: Literal["poisson", "shuffle"] = "poisson"
    accountant: Literal["rdp", "pld"] = "rdp"
    seed: NotNegative | None = None
    public_names: bool = False

    @property
    def is_on(self) -> bool:
        """Return whether differential privacy is enabled."""
        return self.clip > 0

    def check(self, place: Place) -> None:
        """Check that `clip` is set together with exactly one of `epsilon` and `noise`."""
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
