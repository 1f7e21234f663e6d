"""Compressed sums are exact during their warmup, and afterwards only delay parts of a gradient."""

import numpy as np
import pytest
from numpy.testing import assert_array_equal

from mpidl.assembly.build import build_strategy
from mpidl.config import SyncConfig
from mpidl.options import Place
from mpidl.sync import RunInfo, StepScalars
from tests.support.strategies.training import flat_of
from tests.support.thread_nodes import on_nodes

WARMUP, STEPS = 2, 24


@pytest.mark.parametrize(("by_node", "overlap"), [(False, "layers"), (True, "off")])
@pytest.mark.parametrize(
    "options", [{"compression": {"name": "topk", "ratio": 0.25}}, {"compression": "sign"}]
)
def test_error_feedback_loses_no_gradient_across_a_resume(options, by_node, overlap):
    gradients = np.random.default_rng(0).normal(size=(STEPS, 4, 64)).astype("f4")
    gradients[6:] = 0  # the later steps send only the residuals
    tree = options | {"warmup_steps": WARMUP, "by_node": by_node, "overlap": overlap}
    settings = SyncConfig.read(tree, Place(("sync",)))

    def train(context):
        parameters, sums, strategy = flat_of(64), [], None
        for step, local in enumerate(gradients[:, context.rank]):
            if step in (0, 1, 5):
                earlier = strategy
                strategy = build_strategy(settings, parameters, context, RunInfo(ranks=4))
                if earlier is not None:
                    strategy.load_state(earlier.state())
            parameters.gradients[...] = local
            strategy.on_gradients_ready(0, 64)
            strategy.step(StepScalars(count=1), lambda: sums.append(parameters.gradients.copy()))
        return np.array(sums)

    first, *others = on_nodes((0, 0, 1, 1), train)
    assert_array_equal(others, [first] * 3)
    exact = gradients.sum(axis=1)
    errors = np.abs(first - exact).max(axis=1)
    assert errors[:WARMUP].max() < 1e-5 and errors[WARMUP] > 0.1
    assert np.abs(first.sum(axis=0) - exact.sum(axis=0)).mean() < 0.3
