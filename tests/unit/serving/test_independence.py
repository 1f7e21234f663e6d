"""A request gets the result that it would get alone, whatever shares its batch."""

import numpy as np
import pytest

from mpidl.serving.protocol.messages import RequestOutputs, TensorBatch
from mpidl.serving.workers.independence import IndependentRequests

MODULES = {
    "independent": lambda x: np.multiply(x, 2, out=x),
    "centered": lambda x: x - x.mean(axis=0),
    "sorted": lambda x: x.argsort(axis=0),
}


@pytest.mark.parametrize("name", MODULES)
def test_requests_do_not_affect_each_other(name):
    module, passes = MODULES[name], []

    def run(batch):
        passes.append(len(batch.rows))
        parts = np.split(module(batch.inputs["x"]), np.cumsum(batch.rows)[:-1])
        return [RequestOutputs({"y": part}) for part in parts]

    requests = IndependentRequests()
    random = np.random.default_rng(0)
    for number in range(15):
        parts = [random.normal(size=(rows, 2)) for rows in (2, 3)]
        parts = parts if number > 4 else [parts[0], parts[0]]  # equal requests prove nothing
        passes.clear()
        replies = requests.run(TensorBatch({"x": np.concatenate(parts)}, [*map(len, parts)]), run)
        for reply, part in zip(replies, parts, strict=True):
            np.testing.assert_array_equal(reply.outputs["y"], module(part.copy()))
    assert passes == ([2] if name == "independent" else [1, 1])
