"""The option `activation` of the built-in `mlp`."""

from typing import get_args

import mpidl
from mpidl.backend.contract.basic import ACTIVATIONS
from mpidl.errors import ConfigError
from mpidl.models.architectures import ActivationName
from tests.support.commands import vectors
from tests.support.raising import raises
from tests.support.training.outcome import in_temporary_folder, shard_arrays, train  # noqa: F401

MLP = {"name": "mlp", "hidden": [4]}


def test_every_activation_can_be_chosen():
    assert set(get_args(ActivationName)) == set(ACTIVATIONS)


def test_the_activation_is_stored_and_a_changed_one_is_rejected():
    shard_arrays(vectors(24), 16)
    train(model=MLP | {"activation": "tanh"}, train={"output": "smooth"})
    assert mpidl.load_model("smooth").model.layers[1].activation == "tanh"
    model = MLP | {"weights": "smooth/checkpoints/best.h5"}
    with raises(ConfigError, setting="model.activation", match="tanh"):
        train(model=model)
    train(model=model | {"activation": "tanh"})
    train(model=model, checkpoint={"accept_changes": True})
    assert mpidl.load_model("run").model.layers[1].has_relu
