"""Stops a new run whose result depends on something that only the user knows.

A resumed run is not checked, because it keeps the choices with which it began.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from mpidl.assembly.inputs import read_learned_spec
from mpidl.assembly.matching import check_cubes, check_volume
from mpidl.assembly.prediction import check_pairing
from mpidl.assembly.private_names import check_public_names
from mpidl.assembly.suspicions import (
    find_added_sentinels,
    find_axis_errors,
    find_overflow_errors,
    find_sentinel_errors,
    reject_suspicions,
)
from mpidl.assembly.units import find_unresolved_labels
from mpidl.base.messages import list_names
from mpidl.base.usercode.code import SHIPPED, is_code
from mpidl.data.admission import readers_of
from mpidl.data.schema.column_units import check_units, list_units
from mpidl.errors import ConfigError, DataError
from mpidl.nn.frozen import TORCH
from mpidl.task import AUTO, FieldSpec
from mpidl.task.metrics import has_known_direction
from mpidl.task.spec import CUSTOM
from mpidl.train.assemble import Parts
from mpidl.train.coupled_loss import check_coupled_loss
from mpidl.train.step.dynamic_parameters import PER_RANK_STATE

if TYPE_CHECKING:
    from mpidl.adapter.module import TorchModule


def check_new_run(parts: Parts) -> None:
    """Reject the settings that leave the result open. Collective."""
    config = parts.plan.config
    with parts.data.context.fail_together("checking the settings"):
        _check_fields(parts)
        check_public_names(config.privacy, parts.task.spec)
        _check_probabilities(parts)
        _check_norm_calls(parts)
        _check_module(parts)
        _check_resolution(parts)
        if not config.data.trust_held_out:
            _check_held_out(parts)
        check_pairing(parts.task, config.task.prediction)
        if parts.custom_loss is not None:
            _check_broadcast(parts)
            check_coupled_loss(config, parts.custom_loss, parts.step)


def check_directions(parts: Parts) -> None:
    """Reject a metric that selects something, if it is unknown whether larger is better."""
    config, task = parts.plan.config, parts.task
    selecting = {}
    if config.task.best != AUTO and parts.evaluator is not None:
        selecting["task.best"] = config.task.best
    if config.optim.schedule == "plateau" and parts.has_schedule:
        selecting["optim.plateau.metric"] = config.optim.plateau.metric
    known = ["loss", *(task.metric_names if task.declares_metrics else ())]
    for setting, name in selecting.items():
        if task.maximized is None and name not in known and not has_known_direction(name):
            raise ConfigError(
                f"{setting} is {name!r}, whose name does not show which direction is better",
                setting="task.maximize",
                remedy=f'set task.maximize = ["{name}"] if larger is better, or else '
                "task.maximize = []",
                agreed=True,
            )


def _check_fields(parts: Parts) -> None:
    """Reject the sentinels, overflows and leading channels that `mpidl shard` would reject."""
    config, spec = parts.plan.config, parts.task.spec
    trusted = config.data.trust_fields or ()
    first = readers_of(parts.data.train)[0].manifest.fields
    known = [FieldSpec.of(name, field) for name, field in first.items()]
    if learned := read_learned_spec(config):
        known = [*learned.features, *learned.target.fields]
    for data in (parts.data.train, *parts.data.held_out.values()):
        for reader in readers_of(data):
            manifest = reader.manifest
            used = spec.field_names or [n for n, f in manifest.fields.items() if f.role != "other"]
            names = set(used) - set(trusted)
            errors = list(find_sentinel_errors(manifest, names))
            errors += find_overflow_errors(manifest, names)
            if not config.data.custom_splits:
                checked = [field for field in known if field.name in names]
                errors += find_added_sentinels(reader, checked, parts.data.context)
            # A module's own shapes decide about the axes, and a rollout begins with the time.
            is_open = not is_code(config.model.name) and spec.task != "rollout"
            if is_open and data is parts.data.train and not config.data.custom_splits:
                arranged = {f.name for f in (*spec.features, *spec.target.fields) if f.axes}
                errors += find_axis_errors(manifest, names - arranged)
            reject_suspicions(errors, str(reader.place), trusted)


def _check_probabilities(parts: Parts) -> None:
    config, task = parts.plan.config, parts.task
    needs_logits = {
        "a language model": task.gives_tokens,
        "task.distill": config.task.distill.run,
        "task.linear_path": task.spec.fitted.skip,
        "[parallel]": parts.step.division,
    }
    for name, is_used in needs_logits.items():
        if is_used and task.spec.meaning.returns_probabilities:
            raise ConfigError(
                f"{name} needs logits, but the model returns probabilities",
                setting="model.name",
                remedy="remove the final softmax or sigmoid",
            )


def _check_resolution(parts: Parts) -> None:
    """Reject float32 if its rounding alone would cost 3 % of the deviation of float64 labels."""
    stored = parts.data.train.manifest.fields
    for name, text in find_unresolved_labels(parts.task, parts.model, min_steps=10):
        if name in stored and stored[name].dtype == "float64":
            remedy = 'set train.precision = "float64", or shift and scale the values'
            raise ConfigError(text, setting="train.precision", remedy=remedy)


def _check_broadcast(parts: Parts) -> None:
    if getattr(parts.custom_loss, "broadcasts_implicitly", False):
        raise ConfigError(
            "the loss broadcasts, as in (n, 1) - (n,), so it would compare each output with all "
            "targets of its batch",
            where=parts.plan.config.loss.name,
            setting="loss.name",
            remedy="give both the same shape, as in outputs - targets.view_as(outputs); for all "
            "pairs, write outputs.view(-1, 1) - targets.view(1, -1)",
        )


def _check_norm_calls(parts: Parts) -> None:
    module = cast("TorchModule", parts.model.layers[0])
    if module.kind != TORCH or not module._synchronized or parts.step.context.size == 1:
        return
    from mpidl.adapter.norm_references import find_norm_references  # imports PyTorch

    if name := find_norm_references(module.module).unwrapped:
        raise ConfigError(
            f"a batch norm ({name}) cannot be synchronized, and would use the statistics of each "
            "rank",
            where=module.title,
            setting="model.synchronized",
            remedy="call torch.nn.functional.batch_norm; or set model.synchronized = false",
        )


def _check_module(parts: Parts) -> None:
    layer = parts.model.layers[0]
    if parts.plan.config.model.name in SHIPPED:
        cast("TorchModule", layer).module.check_tokenizer()
    if layer.kind != TORCH or parts.task.spec.task == CUSTOM:
        return
    module = cast("TorchModule", layer)
    module._blueprint.check_new_run()
    check_volume(parts.task, parts.model)
    check_cubes(parts.plan.config, parts.data.train.manifest, parts.task, parts.model)
    names = [name for name in module._blueprint.sample_state if name not in module.harmless]
    passes = parts.step.context.size * parts.step.micro_batches
    if passes == 1 or parts.plan.config.train.per_rank_state:
        return
    if names:
        raise ConfigError(
            f"forward changes {list_names(names)} according to its samples, so {passes} passes "
            "over parts of a batch give another result than one pass",
            where=module.title,
            setting=PER_RANK_STATE,
            remedy=f"set {PER_RANK_STATE} = true to accept that; or update this state from "
            "step.gather in a training_step",
        )
    if module._trial.mixes_samples:
        raise ConfigError(
            f"the outputs for one sample depend on the other samples, so {passes} passes over "
            "parts of a batch give another result than one pass",
            where=module.title,
            setting=PER_RANK_STATE,
            remedy="look for an operation over the first axis, such as attention without "
            f"batch_first=True; or set {PER_RANK_STATE} = true to accept that",
        )


def _check_held_out(parts: Parts) -> None:
    trained = list_units(parts.data.train.manifest.plan)
    for split, reader in parts.data.held_out.items():
        finding = getattr(reader, "overlap", "")
        try:
            check_units(list_units(reader.manifest.plan), trained, f"data.{split}", "data.train")
        except DataError as error:
            finding = finding or error.what
        if finding:
            raise ConfigError(
                finding.partition("\n")[0],
                setting="data.trust_held_out",
                remedy=f"correct data.{split}, or set data.trust_held_out = true to use it anyway",
            )
