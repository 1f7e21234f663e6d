"""Require equal weights from a loop of `fleet` on the default stream and after `Stream.use()`."""

import os

import cupy
import numpy as np

import mpidl
from mpidl import fleet, nn, optim

IS_SMALL = bool(os.environ.get("SMALL"))
WIDTH, ROWS = (32, 16) if IS_SMALL else (2048, 16384)  # the GPU must lag behind the host
job = mpidl.init()
fleet.init("allreduce", bucket_mib=0.002 if IS_SMALL else 4)
ops = fleet.create_ops()
samples = np.random.default_rng(job.rank).normal(size=(ROWS, WIDTH)).astype("f4")


def train():
    layers = [*(nn.Dense(WIDTH, relu=True) for _ in range(3)), nn.Dense(4)]
    model = nn.Model(layers, (WIDTH,), ops)
    model.parameters.initialize(0)
    loss, x, y = nn.MSELoss(ops), ops.to_device(samples), ops.to_device(samples[:, :4].copy())
    with fleet.distributed_optimizer(optim.SGD(model.parameters, ops), model) as optimizer:
        for _ in range(3):
            outputs, backward = model.forward(x, train=True)
            result = loss(outputs, y, optimizer.loss_divisor(ROWS))
            backward(result.gradient, optimizer.on_gradients_ready)
            optimizer.step(0.01, loss=result.total, count=ROWS)
        return ops.to_host(model.parameters.values)


expected = train()
stream = cupy.cuda.Stream(non_blocking=True).use()
np.testing.assert_array_equal(train(), expected)
assert cupy.cuda.get_current_stream() == stream
