"""Stops a new run whose result depends on something that only the user knows.

A resumed run is not checked, because it keeps the choices with which it began.
"""

from __future__ import annotations

from mpidl.errors import ConfigError
from mpidl.modeling.prediction import check_pairing
from mpidl.task import AUTO
from mpidl.task.metrics import has_known_direction
from mpidl.train.assemble import Parts
from mpidl.train.coupled_loss import check_coupled_loss


def check_new_run(parts: Parts) -> None:
    """Reject the settings that leave the result open. Collective."""
    config = parts.plan.config
    with parts.data.context.fail_together("checking the settings"):
        _check_directions(parts)
        _check_probabilities(parts)
        check_pairing(parts.task, config.task.prediction)
        if parts.custom_loss is not None:
            check_coupled_loss(config, parts.custom_loss, parts.step)


def _check_directions(parts: Parts) -> None:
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
            )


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
