"""Custom synchronous strategies, and a subclass of all-reduce, in a `TrainingStep`."""

from _common import context, local_batch, make_model, report, weights

from mpidl import StepBatch, TrainingStep
from mpidl.collectives import all_reduce
from mpidl.nn import CrossEntropy
from mpidl.optim import SGD
from mpidl.sync import AllReduce, ParameterAveraging, StepScalars, SynchronousStrategy


class PlainSum(SynchronousStrategy):
    def step(self, scalars, update):
        row = scalars.row("float64")
        all_reduce(row, comm=self.group)
        all_reduce(self.parameters.gradients, comm=self.group)
        self.sums = StepScalars(*row.tolist())
        update()
        return self.sums


class EverySecondStep(ParameterAveraging):
    def step(self, scalars, update):
        update()
        self.diverge()
        if self.optimizer.count % 2 == 0:
            self.average()
        return self.meet(scalars)


class Damped(AllReduce):
    def on_gradients_ready(self, start, stop):
        self.parameters.gradients[start:stop] *= 0.5 + context.rank
        super().on_gradients_ready(start, stop)

    def step(self, scalars, update):
        def decay_and_update():
            self.parameters.values[:] *= 0.9
            update()

        return super().step(scalars, decay_and_update)


def train(strategy_class):
    model = make_model()
    strategy = strategy_class(model.parameters, context)
    optimizer = SGD(strategy.shard, model.ops)
    training = TrainingStep(model, CrossEntropy(model.ops), strategy, optimizer, context)
    strategy.start()
    batches = (StepBatch.whole(*local_batch(step), context.size) for step in range(5))
    losses = [training.run(batches, 0.1, step=step).mean_loss for step in range(5)]
    training.synchronize(5)
    return losses + weights(model)


report(**{kind.__name__: train(kind) for kind in (PlainSum, EverySecondStep, Damped)})
