"""Finds the interface of a module that does not follow mpidl's convention.

The convention is always tried first, so a module that follows it keeps its inputs. After that, the
module gets what a DataLoader would give it: real samples, and scalars without a channel axis.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from msgspec import structs

from mpidl.config import Config
from mpidl.config.defaults import has_default
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError, DryRunError
from mpidl.log import logger
from mpidl.messages import list_names
from mpidl.nn import Layer, Model
from mpidl.nn.frozen import TORCH
from mpidl.nn.losses.base import Loss
from mpidl.nn.module_interface import (
    FAILED_PASS,
    MADE_UP,
    OR_STEP,
    ModuleInterface,
    OutputStructure,
    PackedOutputs,
    TrialRequest,
    TrialSamples,
    format_batch_shape,
)
from mpidl.nn.specs import has_channels_second, to_torch_order
from mpidl.task import InputSpec, Task
from mpidl.task.regression import Regression
from mpidl.usercode.code import is_code

if TYPE_CHECKING:
    from mpidl.nn.torch.module import TorchModule

SETTING = "task.prediction"
CODE_FAULTS = (NameError, AttributeError, TypeError, ImportError)  # with any input values
PACKING_TASKS = ("regression", "classification", "multilabel", "segmentation")


def pass_request(layers: list[Layer], request: TrialRequest) -> bool:
    """Pass `request` to a model that is one PyTorch module, and return whether it is one."""
    if len(layers) == 1 and layers[0].kind == TORCH:
        cast("TorchModule", layers[0]).try_with(request)
        return True
    if request.packs:
        what = f"{SETTING} applies only to a module that runs in PyTorch"
        raise ConfigError(what, setting=SETTING, remedy="remove it, or remove model.kernels")
    return False


def settle_interface(
    model: Model, task: Task, request: TrialRequest, search: InterfaceSearch | None, name: str
) -> ModuleInterface:
    """Return a built model's interface, or raise ConfigError if it cannot predict the label."""
    if not request.packs:
        if not task.fits(model.ends.output_shape):
            raise task.refuse_model(name, model.ends.output_shape)
        return request.interface
    structure = find_structure(model.layers[0])
    if search is None:
        packed = _relocate_prediction(structure, task)
    else:
        packed = _locate_prediction(structure, task, search.config.task.prediction)
    return structs.replace(request.interface, outputs=packed)


def find_structure(layer: Layer) -> OutputStructure:
    """Return what a module with packed outputs has returned in its trial."""
    packer = cast("TorchModule", layer).arguments.packer
    assert packer is not None and packer.structure is not None
    return packer.structure


def recall_request(spec: InputSpec, samples: TrialSamples | None = None) -> TrialRequest:
    """Return the request for a module whose interface is known."""
    return TrialRequest(spec.interface or ModuleInterface(), spec.packed is not None, samples)


def find_trial_samples(model: Model) -> TrialSamples | None:
    """Return the samples that a model's module was tried on, if it fails on made-up ones."""
    if model.layers[0].kind != TORCH:
        return None
    request = cast("TorchModule", model.layers[0]).trial_request
    return request.samples if request.interface.needs_samples else None


def may_be_due_to_made_up_values(error: ConfigError) -> bool:
    """Return whether a module has failed on made-up samples, and might accept real ones."""
    cause = error.__cause__
    if MADE_UP not in str(error.remedy) or isinstance(cause, CODE_FAULTS):
        return False
    # Any other error concerns shapes, but so does the text of an invalid index.
    return isinstance(error, DryRunError) or isinstance(cause, IndexError)


@dataclass
class InterfaceSearch:
    """Builds the model of a new or resumed run, with one interface after another.

    Attributes:
        is_module: Whether a build has come as far as constructing a PyTorch module.
    """

    config: Config
    samples: TrialSamples | None = None
    is_module: bool = False

    def run(self, task: Task, build: Callable[[TrialRequest], Model]) -> Model:
        """Return the first model that works.

        Raises:
            ConfigError: No interface works.
        """
        packs = self.config.task.prediction is not None
        if packs and (obstacle := self._find_obstacle(task)):
            raise ConfigError(
                f"{SETTING} {obstacle}", setting=SETTING, remedy=f"remove it; {OR_STEP}"
            )
        scalars, single = _list_scalars(task.spec)
        usual = TrialRequest(
            packs=packs,
            samples=self.samples,
            scalar_fields=scalars or single,
            may_repeat=has_default(self.config.defaults, "repeated_dry_run"),
        )
        model = None
        try:
            if not packs:
                model = build(usual)
                if not (self.is_module and cast("TorchModule", model.layers[0]).needs_scalars):
                    return model
        except ConfigError as error:
            if not self.is_module or not _concerns_interface(error):
                raise
        errors = {}
        for names in dict.fromkeys((scalars, (), single)):
            if model is not None and not names:
                continue
            request = replace(usual, interface=ModuleInterface(scalars=names))
            try:
                return self._escalate(task, build, request, has_failed=not (packs or names))
            except ConfigError as error:
                if not self.is_module or not _concerns_interface(error):
                    raise
                errors[names] = error
        if model is not None:
            return model
        raise _choose_error(errors[()], errors[scalars or single])

    def _escalate(
        self,
        task: Task,
        build: Callable[[TrialRequest], Model],
        request: TrialRequest,
        *,
        has_failed: bool = False,
    ) -> Model:
        """Try made-up samples unless they have failed, then real ones, then packed outputs."""
        if not has_failed:
            try:
                return build(request)
            except ConfigError as error:
                if not _concerns_interface(error):
                    raise
        interface = structs.replace(request.interface, needs_samples=True)
        try:
            return build(replace(request, interface=interface))
        except ConfigError as error:
            if request.packs or _is_crash(error) or not _concerns_interface(error):
                raise
            if obstacle := self._find_obstacle(task):
                remedy = str(error.remedy).removesuffix(f"; {OR_STEP}")
                remedy += f"; {OR_STEP}. To score a part of the outputs, {SETTING} {obstacle}"
                raise error.replace(remedy=remedy) from None
        return self._escalate(task, build, replace(request, packs=True))

    def _find_obstacle(self, task: Task) -> str:
        """Return why the outputs of this run cannot be packed, or ""."""
        from mpidl.nn.losses.custom import OwnLoss

        config = self.config
        if task.spec.task not in PACKING_TASKS:
            return f"does not support the task {task.spec.task!r}"
        if not (is_code(config.loss.name) and isinstance(config.loss.chosen, OwnLoss)):
            return "needs a custom PyTorch loss (loss.name)"
        conflicts = {
            "task.linear_path or task.predict_change": task.spec.fitted.skip,
            "task.distill": config.task.distill.run,
            "data.tile": task.spec.tiles,
            "augment.patch": "patch" in config.augment.entries,
        }
        return next((f"cannot be used with {name}" for name, on in conflicts.items() if on), "")


def _concerns_interface(error: ConfigError) -> bool:
    """Return whether the module has failed in a pass, or has returned unsuitable outputs.

    The ranks of a sharded module must decide alike, and they share only the text of an error.
    """
    return _is_crash(error) or error.setting == "model" or OR_STEP in str(error.remedy)


def _is_crash(error: ConfigError) -> bool:
    return str(error.what).startswith(FAILED_PASS)


def _choose_error(with_axis: ConfigError, flat: ConfigError) -> ConfigError:
    """Return the error of the interface with which the module came further."""
    if not _is_crash(flat):
        return flat
    if _is_crash(with_axis) and str(flat.__cause__) != str(with_axis.__cause__):
        summary = str(flat.what).partition("\n")[0]
        both = with_axis.replace(what=f"{with_axis.what}\nWith scalars as (n,), {summary}")
        both.__cause__ = with_axis.__cause__
        return both
    return with_axis


def _list_scalars(spec: InputSpec) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the inputs without axes, and all with one element, as `fit` stores numbers."""
    if not spec.apart and (len(spec.features) > 1 or spec.fitted.table):
        return (), ()
    scalars = tuple(field.name for field in spec.features if not field.shape)
    return scalars, tuple(field.name for field in spec.features if field.shape in ((), (1,)))


def _locate_prediction(
    structure: OutputStructure, task: Task, wanted: int | str | None
) -> PackedOutputs:
    """Return the place of the prediction that `task.prediction` names.

    Without that setting, it is the first whole output that fits the label.

    Raises:
        ConfigError: There is no such part of the outputs.
    """
    choices = dict(_list_predictions(structure, task))
    if wanted is None:
        wanted = next((name for name, each in choices.items() if not each.columns), None)
    if str(wanted) in choices:
        return choices[str(wanted)]
    expected, _ = task._expected_outputs()
    what = f"the module returns {structure}, but {expected}"
    if wanted is not None:
        what = f"{SETTING} = {wanted!r} must name a part that fits the label: {what}"
    if not choices:
        remedy = f"let the module return a prediction of the label too; {OR_STEP}"
        raise ConfigError(what, setting="model", remedy=remedy)
    listed = [
        f"{name if name.isdecimal() else repr(name)} for {each.describe_prediction()}"
        for name, each in list(choices.items())[:4]
    ]
    remedy = (
        f"if the loss takes these outputs, set {SETTING} to the part that the metrics score: "
        f"{', '.join(listed)}{', ...' if len(choices) > len(listed) else ''}; {OR_STEP}"
    )
    raise ConfigError(what, setting="model" if wanted is None else SETTING, remedy=remedy)


def _relocate_prediction(structure: OutputStructure, task: Task) -> PackedOutputs:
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


def _list_predictions(
    structure: OutputStructure, task: Task
) -> Iterator[tuple[str, PackedOutputs]]:
    """Yield each valid value of `task.prediction` with the part that it selects."""
    for index, (name, shape) in enumerate(zip(structure.names, structure.shapes, strict=True)):
        order = tuple(range(len(shape)))
        if has_channels_second(len(shape)) or (task.spec.series_channels_first and len(shape) == 2):
            order = (*order[1:], 0)
        whole = PackedOutputs(structure, index, order)
        if task.fits(whole.prediction_shape):
            yield name, whole
            continue
        prefix = "" if structure.container == "tensor" else f"{name}:"
        for number, block in enumerate(_list_blocks(whole, task)):
            yield f"{prefix}{number}", block


def _list_blocks(whole: PackedOutputs, task: Task) -> list[PackedOutputs]:
    """Cut an output into blocks that fit the label, if possible along its channels."""
    shape = whole.structure.shapes[whole.index]
    for axis in reversed(whole.order):
        for width in sorted({1, *task.output_sizes}):
            first = structs.replace(whole, columns=(axis, 0, width))
            if width < shape[axis] and task.fits(first.prediction_shape):
                starts = range(0, shape[axis] - width + 1, width)
                return [structs.replace(whole, columns=(axis, n, n + width)) for n in starts]
    return []


def log_interface(task: Task, prediction: int | str | None) -> None:
    """Log how a run calls its module, unless that follows the convention."""
    interface = task.spec.interface or ModuleInterface()
    if interface.scalars:
        logger.info(f"forward gets {', '.join(interface.scalars)} with the shape (n,)")
    if (packed := interface.outputs) is None:
        return
    text = f"the loss gets {packed.structure}"
    if task.spec.task == "regression":
        text += (
            f", and targets of shape {format_batch_shape(to_torch_order(task.spec.target.shape))}"
        )
    text += f"; the metrics score {packed.describe_prediction()}"
    if prediction is None:
        text += f", the first output that fits the label; {SETTING} selects another"
    logger.info(text)


def warn_of_ignored_outputs(model: Model, loss: Loss) -> None:
    """Warn of parameters that only affect packed outputs which the tested loss has ignored."""
    if not (ignored := getattr(loss, "ignored_outputs", None)):
        return
    sources = cast("TorchModule", model.layers[0]).output_sources
    trained = {name for n, names in enumerate(sources) if n not in ignored for name in names}
    for output, names in zip(find_structure(model.layers[0]).names, sources, strict=False):
        if idle := sorted(names - trained):
            logger.warning(
                f"the loss ignores the output {output}, so the gradient of {list_names(idle)} is "
                "zero. Unlike in PyTorch, weight decay still applies\n  what to do: use that "
                "output in the loss, or return it with .detach()"
            )


def note_unpassed_fields(task: Task, config: Config, manifest: Manifest) -> None:
    """Name the fields that an optional argument of `forward` could take, but does not get."""
    arguments = getattr(config.model.chosen, "all_arguments", None)
    if arguments is None or config.data.feature:
        return
    for name in sorted(arguments.optional & manifest.fields.keys() - set(task.spec.field_names)):
        logger.info(
            f"the optional argument {name!r} of forward keeps its default; to pass the field of "
            "that name, shard with --feature for each input"
        )


def describe_output_units(task: Task) -> str:
    """Return which predicted arrays are in the data's units, if a module has further outputs."""
    packed = task.spec.packed
    if packed is None or not (others := ", ".join(packed.name_others())):
        return ""
    source = packed.describe_prediction()
    if task.spec.task != "regression":
        return f"label and probability come from {source}; {others}: as the module returns it"
    text = f"value is {source} in the data's units; {others}: as the module returns it"
    if task._target_log:
        text += ", on the scale of data.log"
    if not task.options.normalize:
        return text
    mean, std = (
        ", ".join(f"{number:.7g}" for number in numbers[:8]) + (", ..." if len(numbers) > 8 else "")
        for numbers in cast(Regression, task).scales
    )
    return f"{text}, for targets that are standardized with mean {mean} and std {std}"
