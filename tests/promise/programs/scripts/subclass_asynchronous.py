"""A custom asynchronous strategy, and a parameter server with a single worker."""

from _common import context, local_batch, make_model, report, weights

from mpidl import StepBatch, TrainingStep
from mpidl.nn import CrossEntropy
from mpidl.optim import SGD
from mpidl.sync import AsynchronousStrategy, ParameterServer


class Independent(AsynchronousStrategy):
    def begin_epoch(self, budget):
        self.remaining = iter(range(context.rank, budget, self.workers))

    def next_step(self):
        return next(self.remaining, None)

    def apply_gradients(self, lr, update):
        update(lr)
        self.staleness[0] += 1


class CautiousServer(ParameterServer):
    def apply_gradients(self, lr, update):
        super().apply_gradients(lr / 2, update)


def train(strategy_class):
    model = make_model()
    strategy = strategy_class(model.parameters, context)
    optimizer = SGD(strategy.shard, model.ops)
    training = TrainingStep(model, CrossEntropy(model.ops), strategy, optimizer, context)
    strategy.start()
    strategy.begin_epoch(6)
    strategy.serve()
    losses = []
    while (step := strategy.next_step()) is not None:
        batch = StepBatch.whole(*local_batch(step))
        losses.append(training.run(iter([batch]), 0.1, step=step).mean_loss)
    strategy.end_epoch()
    training.synchronize(6)
    return {"losses": losses, "weights": weights(model), "applied": strategy.report()["applied"]}


report(independent=train(Independent), server=train(CautiousServer))
