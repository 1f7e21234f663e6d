"""`fleet` loops with uneven batches are saved, and resumed with new objects."""

from _common import context, fleet_steps, make_model, report, samples, weights

from mpidl import fleet
from mpidl.optim import Adam


def uneven_batch(step):
    return samples(3 + 4 * context.rank, step)


def attempt(strategy, last):
    fleet.init(strategy)
    model = make_model()
    optimizer = fleet.distributed_optimizer(Adam(model.parameters, model.ops), model)
    saved = optimizer.resume(strategy)
    losses = fleet_steps(model, optimizer, range(saved.step if saved else 0, last), uneven_batch)
    optimizer.save(strategy, last, note=last)
    optimizer.synchronize()
    return {"losses": losses, "weights": weights(model), "note": saved and saved.values["note"]}


report(
    **{name: [attempt(name, 3), attempt(name, 5)] for name in ("allreduce", "zero", "local_sgd")}
)
