"""Trains on two emulated hosts, and searches the packets of their link for the parameters.

The start, the epoch and the synchronization have separate captures, since each sends differently.
"""

import json
import sys
import time
from contextlib import contextmanager, nullcontext

import numpy as np

import mpidl
from mpidl.optim import SGD
from mpidl.sync import STRATEGIES
from tests.support.security.capture import Capture
from tests.support.strategies.training import flat_of

LENGTH = 4096


def count_runs(packets, arrays):
    """Count the places at which the packets hold two consecutive float32 values of the arrays."""
    runs = np.concatenate(arrays).view(np.uint64)
    data = b"".join(packets)
    windows = np.ndarray(len(data) - 7, np.uint64, data, strides=1)
    return int(np.isin(windows, runs).sum())


def train(context, name):
    kind = STRATEGIES[name]
    parameters = flat_of(LENGTH)
    initial, gradient = np.random.default_rng(0).normal(size=(2, LENGTH)).astype(np.float32)
    parameters.values[:] = initial
    known = [initial, gradient]

    @contextmanager
    def captured(phase):
        capture = Capture("eth0") if context.rank == 1 else None  # alone on the second host
        with capture.running() if capture else nullcontext():
            context.barrier()
            yield
            context.barrier()
        context.barrier()
        if capture:
            runs = count_runs(capture.packets, [*known, parameters.values])
            size = sum(map(len, capture.packets))
            print(json.dumps({"strategy": name, "phase": phase, "bytes": size, "runs": runs}))

    with captured("start"):
        options = {"average_every": 1} if name == "hogwild" else {}
        strategy = kind(parameters, context, kind.Options(**options))
        strategy.optimizer = SGD(strategy.shard, parameters.ops, momentum=0.0)
        strategy.start()
    with captured("epoch"):
        strategy.begin_epoch(1000)
        strategy.serve()
        for _ in range(20):
            if strategy.next_step() is None:
                break
            known.append(parameters.values.copy())
            parameters.gradients[: LENGTH // 2] = gradient[: LENGTH // 2]  # the rest stays known
            time.sleep(0.01)
            strategy.apply_gradients(0.1, strategy.optimizer.step)
        strategy.end_epoch()
    with captured("synchronize"):
        strategy.synchronize()
    assert not np.allclose(parameters.values, initial)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        train(mpidl.init(), name)
