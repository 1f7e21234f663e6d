"""An embedding table trains with momentum and weight decay, which also move its unused rows."""

import numpy as np
from _common import context, fleet_steps, report, summarize

from mpidl import fleet
from mpidl.nn import Dense, Embedding, Flatten, Model
from mpidl.optim import SGD, Adam


def batch(step):
    ids = np.random.RandomState(2 * step + context.rank).randint(0, 40, (4, 2))
    return ids, ids[:, 0] % 3


def train(optimizer_class, **options):
    fleet.init("allreduce")
    model = Model([Embedding(40, 3), Flatten(), Dense(3)], (2,), fleet.create_ops())
    model.parameters.initialize(0)
    local = optimizer_class(model.parameters, model.ops, **options)
    losses = fleet_steps(model, fleet.distributed_optimizer(local, model), range(4), batch)
    return losses + summarize(model.forward(np.arange(40).reshape(20, 2), train=False)[0])


report(plain=train(SGD, momentum=0.0), decayed=train(SGD, weight_decay=0.1), adam=train(Adam))
