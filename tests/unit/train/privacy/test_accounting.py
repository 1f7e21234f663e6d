"""The accounting of privacy: published values, exact ones, and what a run promises."""

from __future__ import annotations

import math
import re
from typing import Any

import pytest
from msgspec.structs import replace

from mpidl.config import load_config
from mpidl.config.privacy import Guarantee, Mechanism, PrivacyConfig, calibrate
from mpidl.errors import ConfigError
from mpidl.options import Place
from mpidl.train.privacy.steps import GaussianNoise, PrivateSteps, check_resumed, prepare
from tests.support.raising import raises

pytestmark = pytest.mark.ci

BASE = Mechanism(clip=1.0, noise=1.0, sampling="poisson", samples=100_000, batch=1000, delta=1e-5)


def exact(noise: float, steps: int, delta: float) -> float:
    """Epsilon of Gaussian noise without sampling (Balle and Wang, 2018), by bisection."""
    mu = math.sqrt(steps) / noise

    def cdf(x: float) -> float:
        return math.erfc(-x / math.sqrt(2)) / 2

    low, high = 0.0, 1000.0
    for _ in range(100):
        middle = (low + high) / 2
        tail = math.exp(middle + math.log(max(cdf(-middle / mu - mu / 2), 1e-300)))
        low, high = (middle, high) if cdf(mu / 2 - middle / mu) - tail > delta else (low, middle)
    return high


def test_epsilon_is_that_of_published_values() -> None:
    """DP-SGD with probability 0.01 and noise 1.0: 6.71 by RDP, 6.19 by PLD after 10,000 steps."""
    assert BASE.epsilon(10_000) == pytest.approx(6.7128, abs=2e-3)
    assert replace(BASE, accountant="pld").epsilon(10_000) == pytest.approx(6.19, abs=1e-2)


def test_epsilon_never_exceeds_the_tables_of_tensorflow_privacy() -> None:
    """Its tutorial on MNIST, whose older conversion from RDP is a little looser."""
    for noise, epochs, published in ((1.3, 15, 1.19), (1.1, 60, 3.01), (0.7, 45, 7.10)):
        run = replace(BASE, noise=noise, samples=60_000, batch=256)
        found = run.epsilon(epochs * 60_000 // 256)
        assert found is not None and 0.8 * published < found <= published


@pytest.mark.core("rdp")
@pytest.mark.slow
@pytest.mark.parametrize("accountant", ["rdp", "pld"])
def test_a_shuffle_counts_each_sample_once_an_epoch(accountant: Any) -> None:
    run = replace(BASE, sampling="shuffle", accountant=accountant, noise=4.0, samples=2500)
    for steps, epochs in ((1, 1), (3, 1), (4, 2), (30, 10)):  # an epoch has 3 steps
        found, wanted = run.epsilon(steps), exact(4.0, epochs, 1e-5)
        assert found is not None and wanted - 1e-6 <= found < 1.15 * wanted


@pytest.mark.parametrize("sampling", ["poisson", "shuffle"])
def test_the_noise_for_a_target_is_the_least(sampling: Any) -> None:
    run = calibrate(replace(BASE, sampling=sampling), 1000, 2.0)
    spent, less = run.epsilon(1000), replace(run, noise=0.99 * run.noise).epsilon(1000)
    assert spent is not None and less is not None
    assert spent <= 2.0 < less


@pytest.mark.core
def test_nothing_is_promised_where_the_noise_is_known() -> None:
    assert replace(BASE, seeded=True).epsilon(10) is None


@pytest.mark.core
@pytest.mark.parametrize(
    ("tree", "message"),
    [
        ({"epsilon": 3.0}, r"privacy\.epsilon .*clipped"),
        ({"clip": 1.0}, "none"),
        ({"clip": 1.0, "epsilon": 3.0, "noise": 1.0}, "both"),
        ({"clip": 1.0, "noise": 1.0, "delta": 1.0}, "delta"),
    ],
)
def test_impossible_settings_are_refused(tree: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        PrivacyConfig.read(tree, Place(("privacy",)))


@pytest.mark.core
@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("sync.strategy=local_sgd", "exact sum"),
        ("sync.strategy=robust", "exact sum"),
        ("sync.compression=int8", "exact sum"),
        ("sync.noise_scale=true", "exact sum"),
        ("data.balance=classes", "repeat"),
        ("augment.mixup={}", "mixup"),
        ("train.precision=float16", "float16"),
    ],
)
def test_what_breaks_the_guarantee_is_refused(tmp_path: Any, setting: str, message: str) -> None:
    path = tmp_path / "run.toml"
    path.write_text('[data]\ntrain = "d"\n[privacy]\nclip = 1.0\nepsilon = 3.0\n')
    assert load_config(path).privacy.is_on
    with pytest.raises(ConfigError, match=message):
        load_config(path, [setting])


def test_batch_norm_is_refused(context: Any) -> None:
    from mpidl.backend.numpy_ops import NumpyOps
    from mpidl.nn import BatchNorm, CrossEntropy, Dense, Model

    model = Model([Dense(4), BatchNorm(), Dense(2)], (3,), NumpyOps())
    private = prepare(PrivacyConfig(clip=1.0, noise=1.0), 100, 10, 10, context)
    assert private is not None
    with raises(ConfigError, match="batch_norm1", setting="privacy.clip"):
        private.passes(model, CrossEntropy(model.ops), None)


@pytest.mark.core
def test_a_run_is_resumed_with_the_same_mechanism_only() -> None:
    saved = Guarantee(1.0, BASE)

    def now(mechanism: Mechanism) -> PrivateSteps:
        return PrivateSteps(mechanism, GaussianNoise(0, 1.0), 0)

    check_resumed(None, None, "")
    check_resumed(saved, now(BASE), "")
    check_resumed(saved, now(replace(BASE, accountant="pld", delta=1e-7)), "")
    for before, here, message in (
        (None, now(BASE), "not differentially"),
        (saved, None, "is not$"),
        (saved, now(replace(BASE, noise=0.5)), r"noise .*1\.0.* 0\.5"),
    ):
        with raises(ConfigError, setting="privacy") as caught:
            check_resumed(before, here, "")
        assert re.search(message, caught.value.what)


@pytest.mark.parametrize("sampling", ["poisson", "shuffle"])
def test_epsilon_is_what_the_library_says(sampling: Any) -> None:
    """It is computed from one step, by multiplication."""
    from dp_accounting.rdp import RdpAccountant

    run = replace(BASE, sampling=sampling, noise=2.0)
    for steps in (1, 99, 100, 101, 5000):
        wanted = RdpAccountant().compose(run.event(steps)).get_epsilon(run.delta)
        assert run.epsilon(steps) == pytest.approx(wanted, rel=1e-9)


def test_a_shuffled_epoch_keeps_its_order() -> None:
    noise = GaussianNoise(0, 1.0)
    PrivateSteps(BASE, noise, 0).check_order("data.shuffle")
    with raises(ConfigError, match=r"data\.shuffle", setting="privacy.sampling"):
        PrivateSteps(replace(BASE, sampling="shuffle"), noise, 0).check_order("data.shuffle")
