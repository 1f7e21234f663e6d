"""What did something else under a former name does it still."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl import compression, data, models, nn, testing
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.sync import StepScalars

pytestmark = pytest.mark.filterwarnings("ignore:.*outdated since mpidl:DeprecationWarning")


def test_each_position_counts_in_the_former_cross_entropy(ops: Any) -> None:
    """Its mean is over labels, not over samples."""
    rng = np.random.default_rng(0)
    logits, labels = rng.standard_normal((2, 5, 3)).astype(np.float32), rng.integers(0, 3, (2, 5))
    loss = nn.SoftmaxCrossEntropy(ops)  # type: ignore[attr-defined]
    result = loss(ops.to_device(logits), ops.to_device(labels), labels.size)
    shares = np.exp(logits) / np.exp(logits).sum(axis=2, keepdims=True)
    own = np.take_along_axis(shares, labels[..., None], 2)
    assert result.total == pytest.approx(-np.log(own).sum(), rel=1e-5)
    expected = (shares - np.eye(3)[labels]) / labels.size
    np.testing.assert_allclose(ops.to_host(result.gradient), expected, atol=1e-6)


@pytest.mark.parametrize("kind", ["mse", "huber", "bce"])
def test_losses_of_pairs_are_means_over_elements(ops: Any, kind: str) -> None:
    rng = np.random.default_rng(0)
    x = rng.standard_normal((3, 4)).astype(np.float32)
    y = rng.integers(0, 2, (3, 2, 2)).astype(np.float32)
    result = nn.PairLoss(ops, kind, delta=0.5)(  # type: ignore[attr-defined]
        ops.to_device(x), ops.to_device(y), 6
    )
    error, flat = np.abs(x - y.reshape(3, 4)), y.reshape(3, 4)
    each = {
        "mse": error**2,
        "huber": np.where(error <= 0.5, error**2 / 2, 0.5 * (error - 0.25)),
        "bce": np.logaddexp(0, x) - flat * x,
    }[kind]
    assert result.total == pytest.approx(each.mean(axis=1).sum(), rel=1e-5)
    assert result.gradient.shape == (3, 4)


def test_an_unknown_loss_of_pairs_is_refused(ops: Any) -> None:
    with pytest.raises(ConfigError, match="unknown loss 'mae'"):
        nn.PairLoss(ops, "mae")  # type: ignore[attr-defined]


def test_ranges_of_tensors_are_two_arrays(ops: Any) -> None:
    x = ops.to_device(np.arange(6, dtype=np.float32))
    starts, stops = (ops.to_device(np.array(edges)) for edges in ([0, 3], [3, 6]))
    squares = ops.xp.zeros(2, np.float64)
    ops.slot_squares(x, starts, stops, squares)
    np.testing.assert_allclose(ops.to_host(squares), [5, 50])
    ops.slot_scale(x, starts, stops, ops.to_device(np.array([2.0, 0.0])))
    np.testing.assert_allclose(ops.to_host(x), [0, 2, 4, 0, 0, 0])


def test_scalars_are_written_to_any_elements(ops: Any) -> None:
    parameters: Any = nn.FlatParameters([nn.ParameterSpec("weight", (3,))], ops)
    spare = ops.xp.zeros(8, np.float32)
    StepScalars(1.5, count=4).write(spare, parameters)  # type: ignore[call-arg]
    found = StepScalars.read(spare, parameters)  # type: ignore[call-arg]
    assert found == StepScalars(1.5, count=4)


def test_functions_take_their_former_arguments() -> None:
    layers = models.layers_of(  # type: ignore[attr-defined]
        "resnet", (8, 8, 3), 10, {"size": "tiny", "synchronised": False}
    )
    assert not any(inner.needs_collective for layer in layers for inner in layer.walk())
    assert models.SIZES["mlp"]["tiny"] == {"hidden": (32,)}  # type: ignore[attr-defined]
    testing.check_gradients(nn.Dense(2), (3,), seed=7)  # type: ignore[call-arg]
    batch = data.Batch({}, 0, 0, 2, 4)  # type: ignore[call-arg]
    assert batch.samples.tolist() == [0, 1]


def test_a_linear_model_begins_at_zero_unless_it_is_initialized() -> None:
    model = nn.Model([nn.Dense(3)], (4,), NumpyOps())
    outputs, _ = model.forward(np.ones((2, 4), np.float32), train=True)
    assert not np.any(outputs)


def test_error_feedback_is_put_around_a_compressor() -> None:
    plain = compression.create("sign", error_feedback=False)
    made = compression.ErrorFeedback(plain)  # type: ignore[attr-defined]
    assert type(made) is type(plain)
    assert made.options.error_feedback
