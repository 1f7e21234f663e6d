"""A subclass of `Trainer` shortens a run, changes its initial weights, and resumes it."""

from contextlib import contextmanager

from _common import report, shard_table, weights

import mpidl
from mpidl.config import build_config


class ShortTrainer(mpidl.Trainer):
    def __init__(self, config, limit):
        self.limit = limit
        self.events = []
        super().__init__(config, observers=[])

    @property
    def planned_steps(self):
        return min(super().planned_steps, self.limit)

    def start(self, state):
        self.events.append(f"start at {self.position.step}")
        if state is None:
            self.parts.model.parameters.values[:] *= 0.5
        super().start(state)

    @contextmanager
    def replicas_kept(self):
        self.events.append(f"replicas at {self.position.step}")
        with super().replicas_kept() as state:
            yield state

    def run(self):
        result = super().run()
        self.events.append(f"snapshot at {self.take_snapshot().meta.step}")
        return result


def attempt(limit):
    settings = {
        "data": {"train": "data", "validation": "data"},
        "model": {"name": "mlp", "hidden": [6]},
        "checkpoint": {"every_steps": 5},
        "train": {"epochs": 3, "global_batch": 16, "output": "run"},
    }
    trainer = ShortTrainer(build_config(settings, "program"), limit)
    trainer.prepare(auto_resume=True)
    result = trainer.run()
    summary = [result.steps, result.epochs, result.quality.loss, *weights(trainer.parts.model)]
    is_step = isinstance(trainer.parts.step, mpidl.TrainingStep)
    trainer.close()
    return [*summary, is_step, trainer.output.name, *trainer.events]


shard_table()
report(first=attempt(4), second=attempt(99))
