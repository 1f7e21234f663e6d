"""Finds the part of a module's packed outputs that predicts the label, and describes it."""

from __future__ import annotations

import math
from typing import cast

from msgspec import structs

from mpidl.errors import ConfigError, Reason, with_reason
from mpidl.nn.module_interface import LINKS, OR_STEP, OutputStructure, PackedOutputs
from mpidl.nn.specs import has_channels_second
from mpidl.task import Task
from mpidl.task.classification import ClassTask
from mpidl.task.metrics import LISTED
from mpidl.task.regression import Regression
from mpidl.task.spec import CUSTOM_LOSS

SETTING = "task.prediction"
SHOWN_CHOICES = 4


def locate_prediction(
    structure: OutputStructure, task: Task, wanted: int | str | None
) -> PackedOutputs:
    """Return the place of the prediction that `task.prediction` names.

    Without that setting, it is the first whole output that fits the label.

    Raises:
        ConfigError: There is no such part of the outputs.
    """
    if task.spec.task == CUSTOM_LOSS:
        if wanted is not None:
            what = f"the task {CUSTOM_LOSS!r} scores no output, so {SETTING} cannot apply"
            raise ConfigError(what, setting=SETTING, remedy="remove it, or choose another task")
        return PackedOutputs(structure, None)
    choices = list_predictions(structure, task)
    if wanted is None:
        wanted = next(iter(_list_whole(choices)), None)
    if str(wanted) in choices:
        return choices[str(wanted)]
    expected, _ = task._expected_outputs()
    what = f"the module returns {structure}, but {expected}"
    if wanted is None:
        remedy = f"let the module return a prediction of the label too; {OR_STEP}"
        raise with_reason(Reason.NO_PREDICTION, ConfigError(what, setting="model", remedy=remedy))
    what = f"{SETTING} = {wanted!r} must name a part that fits the label: {what}"
    remedy = "remove it to score only the loss"
    if choices:
        remedy = f"set it to {describe_choices(choices)}; or {remedy}"
    error = ConfigError(what, setting=SETTING, remedy=f"{remedy}; {OR_STEP}")
    raise with_reason(Reason.UNSUITABLE_OUTPUTS, error)


def _list_whole(choices: dict[str, PackedOutputs]) -> list[str]:
    return [name for name, each in choices.items() if not (each.columns or each.link)]


def describe_choices(choices: dict[str, PackedOutputs]) -> str:
    """Return some values of `task.prediction`, each with the part that it selects."""
    listed = []
    for name, each in list(choices.items())[:SHOWN_CHOICES]:
        value = name if name.isdecimal() else f'"{name}"'
        listed.append(value if each.link else f"{value} for {each.describe_prediction()}")
    if len(choices) > len(listed):
        listed.append("...")
    return ", ".join(listed)


def relocate_prediction(structure: OutputStructure, task: Task) -> PackedOutputs:
    """Return the place of a trained model's prediction, whose samples may have another size."""
    trained = task.spec.packed
    assert trained is not None
    packed = structs.replace(trained, structure=structure)
    ranks = [list(map(len, each.shapes)) for each in (structure, trained.structure)]
    is_alike = structure.names == trained.structure.names and ranks[0] == ranks[1]
    if not (is_alike and task.fits(packed.prediction_shape)):
        what = f"the module returns {structure}, but returned {trained.structure} in training"
        raise ConfigError(what, setting="model", remedy="use the code and the shapes of the run")
    return packed


def list_predictions(structure: OutputStructure, task: Task) -> dict[str, PackedOutputs]:
    """Return each valid value of `task.prediction` with the part that it selects."""
    choices = {}
    for index, (name, shape) in enumerate(zip(structure.names, structure.shapes, strict=True)):
        order = tuple(range(len(shape)))
        if has_channels_second(len(shape)) or (task.spec.series_channels_first and len(shape) == 2):
            order = (*order[1:], 0)
        whole = PackedOutputs(structure, index, order)
        if task.fits(whole.prediction_shape):
            choices[name] = whole
            continue
        prefix = "" if structure.container == "tensor" else f"{name}:"
        for number, block in enumerate(_list_blocks(whole, task)):
            choices[f"{prefix}{number}"] = block
        for link in LINKS if isinstance(task, ClassTask) else ():
            binary = PackedOutputs(structure, index, tuple(range(len(shape))), link=link)
            if task.fits(binary.prediction_shape):
                choices[f"{prefix}{link}"] = binary
    return choices


def _list_blocks(whole: PackedOutputs, task: Task) -> list[PackedOutputs]:
    """Cut an output into blocks that fit the label, if possible along its channels."""
    assert whole.index is not None
    shape = whole.structure.shapes[whole.index]
    for axis in reversed(whole.order):
        for width in sorted({1, *task.output_sizes}):
            first = structs.replace(whole, columns=(axis, 0, width))
            if width < shape[axis] and task.fits(first.prediction_shape):
                starts = range(0, shape[axis] - width + 1, width)
                return [structs.replace(whole, columns=(axis, n, n + width)) for n in starts]
    return []


def check_pairing(task: Task, wanted: int | str | None) -> None:
    """Raise `ConfigError` if another output or label could be meant."""
    if doubt := doubt_pairing(task, wanted):
        what, _, remedy = doubt.partition("\n  what to do: ")
        raise ConfigError(what, setting=SETTING, remedy=remedy)


def doubt_pairing(task: Task, wanted: int | str | None) -> str:
    """Return a warning if another output or label could be meant, or else ""."""
    packed, interface = task.spec.packed, task.spec.interface
    if not interface or packed is None or packed.index is None or wanted is not None:
        return ""
    structure = packed.structure
    choices = list_predictions(structure, task)
    if packed.link:
        choices = {name: each for name, each in choices.items() if each.link == packed.link}
    else:
        choices = {name: choices[name] for name in _list_whole(choices)}
    labels = 1 if isinstance(task, ClassTask) else task.output_sizes[0]
    is_narrower = (len(shape) < 2 and math.prod(shape) < labels for shape in structure.shapes)
    if interface.has_idle_prediction:
        doubt = "the loss ignores it"
    elif task.spec.meaning.has_tested_prediction:
        return ""
    elif len(choices) > 1:
        doubt = "another output fits it too"
    elif labels <= LISTED and any(is_narrower):
        doubt = "the other outputs may predict some of its columns"
    else:
        return ""
    return (
        f"{packed.describe_prediction()} is taken for the prediction of "
        f"{task.spec.target.names!r}, but {doubt}: the module returns {structure}\n"
        f"  what to do: train with {SETTING} = {describe_choices(choices)}; or with task.name = "
        f'"{CUSTOM_LOSS}", whose loss gets the stored labels, and which writes all outputs as they '
        "are"
    )


def describe_output_units(task: Task) -> str:
    """Return which predicted arrays are in the data's units, if a module has further outputs."""
    packed = task.spec.packed
    if packed is None or not (others := ", ".join(packed.name_others())):
        return ""
    if packed.index is None:
        return f"{others}: as the module returns it"
    source = packed.describe_prediction()
    if task.spec.task != "regression":
        return f"label and probability come from {source}; {others}: as the module returns it"
    text = f"value is {source} in the data's units; {others}: as the module returns it"
    if task._target_log:
        text += ", on the scale of data.log"
    if not cast(Regression, task).is_normalized or task.spec.meaning.target_scaling == "network":
        return text
    mean, std = (
        ", ".join(f"{number:.7g}" for number in numbers[:8]) + (", ..." if len(numbers) > 8 else "")
        for numbers in cast(Regression, task).scales
    )
    return f"{text}, for targets that are standardized with mean {mean} and std {std}"
