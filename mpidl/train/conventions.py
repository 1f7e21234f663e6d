"""Gives a run's task and module the `Conventions` of the resumed run, or those for a new one."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from mpidl.assembly.conventions import apply_conventions, choose_conventions
from mpidl.assembly.custom_loss import choose_trial_rows, has_own_loss, read_trial_samples
from mpidl.assembly.inputs import read_learned_spec
from mpidl.config import Config
from mpidl.nn import Model
from mpidl.nn.frozen import TORCH
from mpidl.task import Task
from mpidl.task.conventions import Conventions
from mpidl.task.regression import Regression
from mpidl.task.spec import CUSTOM
from mpidl.train.feed.data_sets import DataSets
from mpidl.train.micro_batches import is_stored_instance

if TYPE_CHECKING:
    from mpidl.adapter.module import TorchModule


def settle_conventions(
    config: Config, task: Task, model: Model, data: DataSets, saved: Conventions | None
) -> Task:
    """Return the task with its conventions, and apply them to the module. Collective.

    Args:
        saved: Those of the run to resume.
    """
    module = cast("TorchModule", model.layers[0]) if model.layers[0].kind == TORCH else None
    conventions = saved or _choose(config, task, model, module, data)
    if module is not None:
        module.eval_parts = conventions.eval_parts
    return apply_conventions(task, conventions)


def seed_module_generators(task: Task, model: Model, passes: int) -> None:
    """Seed a module's own generators for each of the `passes` of a step, if there are several."""
    names = task.spec.meaning.seeded_generators
    if names and passes > 1:
        module = cast("TorchModule", model.layers[0])
        module.seeded_generators = names
        module.harmless |= {*names}


def _choose(
    config: Config, task: Task, model: Model, module: TorchModule | None, data: DataSets
) -> Conventions:
    reader, context = data.train, data.context
    # With differential privacy, nothing may depend on the samples without noise.
    is_read = (
        isinstance(task, Regression) and has_own_loss(config.loss) and not config.privacy.is_on
    )
    shape = task.spec.target.shape
    if is_read:
        reader.verify_together(choose_trial_rows(len(reader), task, shape))
    with context.fail_together("trying the model and the loss"):
        conventions = Conventions()
        if task.spec.task != CUSTOM:
            samples = read_trial_samples(reader, task, shape) if is_read else None
            conventions = choose_conventions(config, task, model, reader.fields, samples)
        if module is not None:
            conventions = replace(
                conventions,
                eval_parts=tuple(sorted({*module.initial_eval_parts, *_read_eval_parts(config)})),
                seeded_generators=_find_sampling_generators(config, task, module, data),
            )
    return context.bcast_object(conventions, Conventions)  # other processors may round otherwise


def _read_eval_parts(config: Config) -> tuple[str, ...]:
    """Return the submodules that were in eval mode in the instance or run of `model.weights`."""
    from mpidl.models.weights.safetensors import read_eval_parts

    path = Path(config.model.weights or "")
    if not path.is_file():
        return ()
    if is_stored_instance(str(path)):
        return read_eval_parts(path)
    learned = read_learned_spec(config)
    return learned.meaning.eval_parts if learned else ()


def _find_sampling_generators(
    config: Config, task: Task, module: TorchModule, data: DataSets
) -> tuple[str, ...]:
    from mpidl.adapter.tracking.own_generators import find_sampling_generators, list_generators

    if not list_generators(module.module):
        return ()
    if task.spec.task != CUSTOM:
        return find_sampling_generators(module._blueprint.disposable_passes(module._trial))
    from mpidl.adapter.step.layer import StepModule
    from mpidl.assembly.custom.batches import BatchSource
    from mpidl.train.step.custom.evaluation import describe_run

    source = BatchSource(config, data.train).first(8)
    steps = -(-len(data.train) // config.train.global_batch)
    take = partial(source.take, seed=config.train.seed + 1)  # draws that training does not use
    position = describe_run(config, steps, data.context)
    passes = cast(StepModule, module).disposable_steps(take, len(source), position)
    return find_sampling_generators(passes)
