"""Train on the digits in a loop of `fleet`, and save the weights: fleet_loop.py STRATEGY"""

import sys

import numpy as np

import mpidl
from mpidl import fleet, nn, optim

strategy = sys.argv[1]
fleet.init(strategy)
ops = fleet.create_ops()
model = nn.Model([nn.Flatten(), nn.Dense(64, relu=True), nn.Dense(10)], (8, 8), ops)
loss, sgd = nn.CrossEntropy(ops), optim.SGD(model.parameters, ops)
scaling = mpidl.Normalization.from_dataset(model, "data/digits/train")
optimizer = fleet.distributed_optimizer(sgd, model, loss=loss, normalization=scaling)
for epoch in optimizer.iterate_epochs("data/digits/train", 48, epochs=1, folder=strategy):
    for _, batch in epoch:
        outputs, backward = model.forward(scaling.inputs(batch.arrays), train=True)
        result = loss(outputs, batch.arrays["label"], optimizer.loss_divisor(batch.count))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.01, count=batch.count)
if fleet.is_first_worker():
    np.savez(f"{strategy}.result.npz", weights=ops.to_host(model.parameters.values))
