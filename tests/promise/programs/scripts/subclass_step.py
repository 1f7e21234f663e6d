"""A subclass of `TrainingStep` with gradient accumulation, clipping, dropout and a custom loss."""

from _common import context, local_batch, make_model, report, weights

from mpidl import StepBatch, StepOptions, TrainingStep
from mpidl.nn import CrossEntropy, Dense, Dropout
from mpidl.optim import SGD
from mpidl.sync import AllReduce, StepScalars


class ShiftedLoss(CrossEntropy):
    def __call__(self, outputs, targets, *args, **options):
        return super().__call__(outputs, (targets + 1) % 3, *args, **options)


class HalvedStep(TrainingStep):
    def __init__(self, model, options):
        strategy = AllReduce(model.parameters, context)
        optimizer = SGD(strategy.shard, model.ops)
        super().__init__(model, ShiftedLoss(model.ops), strategy, optimizer, context, options)
        self.stateful = {}
        self.probe = None
        self.history = []

    def used_rate(self, lr):
        return super().used_rate(lr) / 2

    def run(self, batches, lr, *, step=0, flags=None):
        sums = super().run(batches, self.used_rate(lr), step=step, flags=flags)
        self.terms = {"correct": (sums.correct, sums.count)}
        self.history.append([sums.mean_loss, self.optimizer.count, self.read_gradient_factor()])
        return sums


model = make_model(Dense(6), Dropout(0.25), Dense(3))
training = HalvedStep(model, StepOptions(micro_batches=2, clip_norm=0.5, seed=3))
training.strategy.start()
batches = (StepBatch([local_batch(step), local_batch(step + 9)], 16, 32) for step in range(4))
flags = StepScalars(stop=float(context.rank))
stops = [training.take(batches, 0.2, step=step, flags=flags)().stop for step in range(4)]
training.defer_error(None, "testing")
training.synchronize(4)
names = "is_queued", "lag", "division", "micro_batches", "waits_in_passes", "terms", "history"
report(
    stops=stops,
    weights=weights(training.model),
    scale=training.scaler.scale,
    calls_model=training.through is model,
    **{name: getattr(training, name) for name in names},
)
