"""A loop states what mpidl adds to its arithmetic, and notices ranks with different models."""

import copy
import pickle
import re
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest

import mpidl
from mpidl import fleet, nn, optim
from mpidl.base.log import logger
from mpidl.errors import ConfigError, DataError
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


@pytest.fixture
def logged(context, monkeypatch):
    """Return a function that lists the notes and warnings of all ranks."""
    monkeypatch.setattr("mpidl.fleet.ranks._context", None)
    texts = []
    for level in ("notice", "warning"):
        monkeypatch.setattr(logger, level, texts.append)
    return lambda: [text for some in context.allgather_object(texts, list[str]) for text in some]


def build(*layers, **options):
    model = nn.Model([nn.Dense(2), *layers], (3,), mpidl.create_ops("numpy"), **options)
    model.parameters.initialize(0)
    return model


def train(model, rule):
    """Take six steps with the gradient 1 and the learning rate 0.5; return a weight's change."""
    before = float(model.parameters.values[0])
    with fleet.distributed_optimizer(rule(model.parameters, model.ops), model) as optimizer:
        for _ in optimizer.iterate_steps(6):
            model.forward(np.eye(3), train=True)
            model.parameters.gradients[...] = 1
            optimizer.step(0.5, count=3)
    return before - float(model.parameters.values[0])


@pytest.mark.parametrize("strategy", ["parameter_server", "one_sided_server"])
def test_the_stated_divisor_is_the_one_that_is_applied(strategy, logged):
    fleet.init(strategy)
    distance = train(build(), partial(optim.SGD, momentum=0))
    (divisor,) = re.findall(r"lr / (\d+)", "\n".join(logged()))
    assert distance == pytest.approx(6 * 2 * 0.5 / int(divisor), rel=1e-5)  # two workers


@pytest.mark.parametrize(
    ("strategy", "rule", "terms"),
    [
        ("allreduce", optim.Adam, []),
        ("gossip", optim.SGD, []),
        ("async_gossip", optim.SGD, []),
        ("async_gossip", optim.Adam, ["up to 1.73"]),
        ("hogwild", optim.SGD, ["lr / 3"]),
        ("hogwild", optim.Adam, ["lr / 3", "up to 1.73"]),
        ("parameter_server", optim.Adam, ["lr / 2", "up to 1.41", "momentum"]),
    ],
)
def test_a_scaled_learning_rate_is_stated_once(strategy, rule, terms, logged):
    fleet.init(strategy)
    train(build(), rule)
    texts = logged()
    lines = [text for text in texts if text.startswith(f"{strategy}:")]
    assert len(lines) == bool(terms) and all(term in lines[0] for term in terms)


def test_the_recipe_of_local_steps_is_stated(logged):
    fleet.init("local_sgd")
    train(build(), optim.Adam)
    assert sum("up to 1.73" in text for text in logged()) == 1


@pytest.mark.parametrize("loop", ["plain", "allreduce", "hogwild"])
@pytest.mark.parametrize("synchronized", [False, True])
def test_a_batch_norm_that_joins_ranks_is_stated(loop, synchronized, logged, context):
    model = build(nn.BatchNorm(synchronized=synchronized), comm=context)
    assert not logged()
    if loop == "plain":
        for _ in range(2):
            model.forward(np.eye(3), train=True)
    else:
        fleet.init(loop)
        train(model, optim.SGD)
    count = sum("'batch_norm1' joins the samples of 3 ranks" in text for text in logged())
    assert count == (synchronized and loop != "hogwild")


@pytest.mark.parametrize("part", ["nothing", "input", "target", "layer"])
def test_the_same_model_includes_its_scaling(part, logged, context, tmp_path):
    def value(name):
        return 2.0 + (name == part and context.rank == 2)

    model = build(nn.Affine(value("layer")))
    scaling = mpidl.Normalization(model, {"x": (value("input"), 1)}, {"y": (0, value("target"))})
    file = context.bcast_object(str(tmp_path / "m.h5"), str)
    with nullcontext() if part == "nothing" else raises(ConfigError, match=f"rank 2 .*{part}"):
        mpidl.save_model(file, model, scaling, comm=context)
    fleet.init()
    sgd = optim.SGD(model.parameters, model.ops)
    with raises(ConfigError, match=part) if part in ("input", "target") else nullcontext():
        fleet.distributed_optimizer(sgd, model, normalization=scaling).close()
    saved = scaling if context.is_root else None
    fleet.distributed_optimizer(sgd, model, normalization=saved).close()
    loaded = mpidl.load_model(mpidl.save_model(tmp_path / f"{context.rank}.h5", model, scaling))
    if part == "nothing":
        np.testing.assert_array_equal(loaded.predict(np.eye(3), comm=context), loaded(np.eye(3)))
    else:
        with raises(DataError, match=part):
            loaded.predict(np.eye(3), comm=context)


def test_what_cannot_be_pickled_names_its_replacement(logged):
    fleet.init()
    model = build()
    adam = optim.Adam(model.parameters, model.ops)
    for part in (model, model.parameters, model.ops, adam, mpidl.Normalization(model)):
        with raises(ConfigError, match="broadcast_parameters"):
            pickle.dumps(part)
        assert vars(copy.copy(part)).keys() == vars(part).keys()
    with fleet.distributed_optimizer(adam, model) as optimizer:
        assert copy.copy(optimizer).model is model
        for duplicate in (copy.deepcopy, pickle.dumps):
            with raises(ConfigError, match="optimizer.save"):
                duplicate(optimizer)
