"""Builds the workload for `mpidl plan --split` from a run's configuration."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict, replace

from mpidl.assembly.custom.build import is_custom
from mpidl.assembly.inputs import choose_task
from mpidl.config import Config, build_config
from mpidl.config.plan import rounds_micro_batches
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import ConfigError
from mpidl.nn.model import declare_layers
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.pipeline.schedule import SCHEDULES, check_plan
from mpidl.parallel.section import ParallelConfig
from mpidl.report.performance.split import DividedTraining
from mpidl.report.performance.stages import Blueprint
from mpidl.train.micro_batches import prefers_one_pass
from mpidl.train.step.divided import check_divisible

if TYPE_CHECKING:
    from mpidl.nn import Layer
    from mpidl.task import Task

LOGITS = "cross_entropy"  # the only loss that supports logits sharded over ranks


def read_job(config: Config, spread: float) -> tuple[DividedTraining, Callable[[Mesh], None]]:
    """Return the run's workload, and a function that rejects parallel layouts it cannot use.

    Args:
        config: The run's configuration. Its training data determines input and output shapes.
        spread: Relative standard deviation of a rank's compute time.

    Raises:
        MpidlError: The data is missing or does not match the model.
    """
    if is_custom(config) or "train" in config.data.custom_splits:
        raise ConfigError(
            "--split needs a built-in task and a stored dataset, but the run has a custom step or "
            "dataset",
            option="--split",
            remedy="plan its data parallelism with --gradient-mb and --compute-ms; for a module "
            'that is too large for a rank, set sync.strategy = "zero". For a Hugging Face model, '
            "'mpidl init --model' estimates the memory and chooses the sharding",
        )
    task = choose_task(load_manifest(config.data.folders[0]), config)
    loss = task.losses[0] if config.loss.name == "auto" else config.loss.name
    blueprint = Blueprint(
        make=_find_model(config, task),
        shape=task.input_shape,
        split=config.model.chosen.split,
        classes_apart=loss == LOGITS,
        config=config.parallel,
    )
    job = DividedTraining(
        blueprint,
        global_batch=config.train.global_batch,
        micro_batches=config.train.micro_batch_count,
        buffers=config.optim.buffer_count,
        itemsize={"float32": 4, "float64": 8}.get(config.train.precision, 2),
        zero=getattr(config.sync.options, "stage", 0),
        spread=spread,
        rounds_up=rounds_micro_batches(config.train),
        has_one_pass=prefers_one_pass(replace(config, parallel=ParallelConfig())),
    )
    defers = _defers_gradients(blueprint)
    return job, lambda mesh: check_mesh(config, task, mesh, defers)


def _find_model(config: Config, task: Task) -> Callable[[], list[Layer]]:
    """Return a factory for the model's layers, with an output size that fits the task."""
    model, shape = config.model, task.input_shape
    options = asdict(model.options)
    output: tuple[int, ...] = ()
    for outputs in task.output_sizes:
        output = declare_layers(model.chosen(shape, outputs, **options), shape)[1][-1]
        if task.fits(output):
            return lambda: model.chosen(shape, outputs, **options)
    raise task.refuse_model(model.name, output)


def _defers_gradients(blueprint: Blueprint) -> bool:
    """Return whether all layers can postpone their weight gradients. Allocates no parameters."""
    layers = blueprint.make()
    names = [spec.name for specs in declare_layers(layers, blueprint.shape)[0] for spec in specs]
    return all(
        inner.defers_gradients or not any(name.startswith(f"{inner.name}.") for name in names)
        for layer in layers
        for inner in layer.walk()
    )


def check_mesh(config: Config, task: Task, mesh: Mesh, defers: bool) -> None:
    """Check that a run can use a layout of data, tensor and pipeline ranks, as training would.

    Args:
        defers: Whether all layers can defer their weight gradients.

    Raises:
        MpidlError: A setting is incompatible with the mesh.
    """
    tree: dict[str, Any] = config.to_tree()
    tree["parallel"] = {**tree.get("parallel", {}), **vars(mesh)}
    divided = build_config(tree, "the run")
    if mesh.model > 1:
        check_divisible(divided, task)
        schedule, sync = config.parallel, config.sync
        chunks = schedule.chunks if mesh.pipeline > 1 else 1
        check_plan(
            SCHEDULES[schedule.schedule](0, mesh.pipeline, mesh.pipeline, chunks),
            chunks,
            defers=defers,
            reduces=sync.chosen.reduces_micro_batches,
            gathers=getattr(sync.options, "stage", 0) == 3,
        )
    run = divided.run_info(ranks=mesh.data, needs_collective=False, host_memory=True)
    divided.sync.chosen.check(divided.sync.options, run)
