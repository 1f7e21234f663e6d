"""Finds the interface of a module that does not follow mpidl's convention.

The convention is always tried first, so a module that follows it keeps its inputs. After that, the
module gets what a DataLoader would give it: real samples, and scalars without a channel axis.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import product
from typing import TYPE_CHECKING, cast

from msgspec import structs

from mpidl.assembly.custom_loss import has_own_loss
from mpidl.assembly.prediction import SETTING, locate_prediction, relocate_prediction
from mpidl.base.log import logger
from mpidl.config import Config
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError, DryRunError, Reason, find_reason
from mpidl.nn import Layer, Model
from mpidl.nn.frozen import TORCH
from mpidl.nn.module_interface import (
    OR_STEP,
    ModuleInterface,
    OutputStructure,
    TrialRequest,
    TrialSamples,
)
from mpidl.task import InputSpec, Task
from mpidl.task.spec import CUSTOM_LOSS

if TYPE_CHECKING:
    from mpidl.adapter.module import TorchModule

Scalars = tuple[str, ...]  # the input fields that a module gets as (n,)
CODE_FAULTS = (NameError, AttributeError, TypeError, ImportError)  # with any input values
PACKING_TASKS = ("regression", "classification", "multilabel", "segmentation", CUSTOM_LOSS)
CRASHES = (Reason.FAILED_PASS, Reason.MADE_UP_VALUES)
# After these errors, another interface may work.
SEARCH_REASONS = (*CRASHES, Reason.UNSUITABLE_OUTPUTS, Reason.NO_PREDICTION)


def pass_request(layers: list[Layer], request: TrialRequest) -> bool:
    """Pass `request` to a model that is one PyTorch module, and return whether it is one."""
    if len(layers) == 1 and layers[0].kind == TORCH:
        cast("TorchModule", layers[0]).try_with(request)
        return True
    if request.packs:
        what = f"{SETTING} and the task {CUSTOM_LOSS!r} need a module that runs in PyTorch"
        remedy = "remove model.kernels, or else these settings"
        raise ConfigError(what, setting=SETTING, remedy=remedy)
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
        packed = relocate_prediction(structure, task)
    else:
        packed = locate_prediction(structure, task, search.config.task.prediction)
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
    if find_reason(error) != Reason.MADE_UP_VALUES or isinstance(cause, CODE_FAULTS):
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
        is_named = self.config.task.prediction is not None
        packs = is_named or task.spec.task == CUSTOM_LOSS
        obstacle = self._find_obstacle(task)
        if packs and obstacle:
            subject = SETTING if is_named else f"the task {CUSTOM_LOSS!r}"
            setting = SETTING if is_named else "task.name"
            raise ConfigError(
                f"{subject} {obstacle}", setting=setting, remedy=f"remove it; {OR_STEP}"
            )
        scalars, single = _list_scalars(task.spec)
        usual = TrialRequest(
            packs=packs,
            samples=self.samples,
            scalar_fields=scalars or single,
            may_repeat=True,
        )
        broadcasting = None  # a model that takes (n, 1), but seems to be written for (n,)
        errors: dict[Scalars, ConfigError] = {}
        abandoned: set[Scalars] = set()
        for request in _list_requests(usual, (scalars, (), single)):
            names = request.interface.scalars
            if names in abandoned:
                continue
            try:
                model = build(request)
            except ConfigError as error:
                if not self.is_module or find_reason(error) not in SEARCH_REASONS:
                    raise
                errors[names] = error
            else:
                if packs or request != usual or not self._needs_scalars(model):
                    return model
                broadcasting = model
                abandoned.add(names)
                continue
            if request.interface.needs_samples and not request.packs:  # packing would be next
                if _is_crash(errors[names]):
                    abandoned.add(names)
                elif obstacle:
                    errors[names] = _name_obstacle(errors[names], obstacle)
                    abandoned.add(names)
        if broadcasting is not None:
            return broadcasting
        raise _choose_error(errors[()], errors[scalars or single])

    def _needs_scalars(self, model: Model) -> bool:
        return self.is_module and cast("TorchModule", model.layers[0]).needs_scalars

    def _find_obstacle(self, task: Task) -> str:
        """Return why the outputs of this run cannot be packed, or ""."""
        config = self.config
        if task.spec.task not in PACKING_TASKS:
            return f"does not support the task {task.spec.task!r}"
        if not has_own_loss(config.loss):
            is_binary = task.spec.target.classes == 2
            example = "torch.nn:BCEWithLogitsLoss" if is_binary else "loss.py:NAME"
            return f'needs a custom PyTorch loss, such as loss.name = "{example}"'
        conflicts = {
            "task.linear_path or task.predict_change": task.spec.fitted.skip,
            "task.distill": config.task.distill.run,
            "data.tile": task.spec.tiles,
            "augment.patch": "patch" in config.augment.entries,
        }
        return next((f"cannot be used with {name}" for name, on in conflicts.items() if on), "")


def _list_requests(usual: TrialRequest, scalar_sets: Iterable[Scalars]) -> list[TrialRequest]:
    """Return the requests in the order in which they are tried. Released runs depend on it."""
    requests = [] if usual.packs else [usual]
    for names, packs, needs_samples in product(scalar_sets, (usual.packs, True), (False, True)):
        request = replace(usual, interface=ModuleInterface(names, needs_samples), packs=packs)
        if request not in requests:
            requests.append(request)
    return requests


def _is_crash(error: ConfigError) -> bool:
    return find_reason(error) in CRASHES


def _name_obstacle(error: ConfigError, obstacle: str) -> ConfigError:
    """Add to an error about the outputs why they cannot be packed."""
    remedy = str(error.remedy).removesuffix(f"; {OR_STEP}")
    remedy += f"; {OR_STEP}. To score a part of the outputs, or one logit, {SETTING} {obstacle}"
    return error.replace(remedy=remedy)


def _choose_error(with_axis: ConfigError, flat: ConfigError) -> ConfigError:
    """Return the error of the interface with which the module came further."""
    if find_reason(with_axis) == Reason.NO_PREDICTION != find_reason(flat):
        return with_axis
    if not _is_crash(flat):
        return flat
    if _is_crash(with_axis) and str(flat.__cause__) != str(with_axis.__cause__):
        summary = str(flat.what).partition("\n")[0]
        both = with_axis.replace(what=f"{with_axis.what}\nWith scalars as (n,), {summary}")
        both.__cause__ = with_axis.__cause__
        return both
    return with_axis


def _list_scalars(spec: InputSpec) -> tuple[Scalars, Scalars]:
    """Return the inputs without axes, and all with one element, as `fit` stores numbers."""
    if not spec.apart and (len(spec.features) > 1 or spec.fitted.table):
        return (), ()
    scalars = tuple(field.name for field in spec.features if not field.shape)
    return scalars, tuple(field.name for field in spec.features if field.shape in ((), (1,)))


def log_interface(task: Task, prediction: int | str | None) -> None:
    """Log how a run calls its module, unless that follows the convention."""
    interface = task.spec.interface or ModuleInterface()
    if interface.scalars:
        logger.info(f"forward gets {', '.join(interface.scalars)} with the shape (n,)")
    if (packed := interface.outputs) is None or packed.index is None:
        return
    text = f"the loss gets {packed.structure}; the metrics score {packed.describe_prediction()}"
    if packed.link:
        text += f" as the {packed.link} of class 1"
    if packed.link and prediction is None:
        text += ", because the loss is its binary cross entropy"
    elif prediction is None:
        text += f", the first output that fits the label; {SETTING} selects another"
    logger.info(text)


def skip_ignored_outputs(model: Model, ignored: Iterable[int]) -> None:
    """Give the parameters behind packed outputs no gradient while the loss ignores these."""
    if packer := cast("TorchModule", model.layers[0]).arguments.packer:
        packer.idle = frozenset(ignored)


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
