"""The model behind a `Predictor` or a `TrainedModel`, and its loading from a checkpoint."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec
import numpy as np

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import check_same_parameters, rebuild_for_data
from mpidl.assembly.custom.build import build_step_model, step_layer
from mpidl.assembly.frozen import as_saved, build_for_inference
from mpidl.assembly.handbuilt.rebuild import LayerClasses, rebuild_network
from mpidl.assembly.handbuilt.summaries import require_restored_attributes
from mpidl.assembly.inputs import Inputs
from mpidl.assembly.lock import CopyableLock
from mpidl.assembly.module_search import may_be_due_to_made_up_values
from mpidl.assembly.prediction import doubt_pairing
from mpidl.assembly.python_state import load_python_state, python_state_of
from mpidl.assembly.units import warn_of_unresolved_labels
from mpidl.backend import Ops
from mpidl.backend.select import falling_back_to_cpu
from mpidl.base.log import logger
from mpidl.base.usercode.code import SHIPPED, is_code
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.base.usercode.stored_models import StoredModels, using_stored
from mpidl.checkpoint.file.format import compute_digest
from mpidl.checkpoint.retention import warn_if_best_is_lost
from mpidl.checkpoint.settings import compare_model_files, was_trained_with_template
from mpidl.checkpoint.snapshot.pieces import Dataset
from mpidl.collectives.backend import announce_gpus, create_ops_together
from mpidl.comm.context import Context
from mpidl.config import Config, ModelConfig
from mpidl.data.admission import DataAccess
from mpidl.errors import ConfigError, DryRunError
from mpidl.inference.code_choice import check_trained_layout, choose_config
from mpidl.inference.quantization import quantized
from mpidl.inference.source import ModelOptions, ModelSource
from mpidl.migrations.recovery.inputs import read_trained_spec, with_dimension_names
from mpidl.models.custom import is_in_pytorch
from mpidl.nn import Forward, Model
from mpidl.optim import RunState
from mpidl.step import StepContext
from mpidl.task import InputSpec, Task, regrid
from mpidl.task.base import resize_inputs
from mpidl.task.spec import CUSTOM

if TYPE_CHECKING:
    from mpidl.adapter.device import TorchDevice
    from mpidl.generation.paged_model import PagedModel
    from mpidl.inference.runner import ModuleRunner
    from mpidl.models.pretrained.model import PretrainedModule
    from mpidl.models.pretrained.processor import Processor


class Replicated:
    """Places all weights of a model on every rank. Subclasses distribute them.

    Args:
        classes: The user's layer classes, for a hand-built model.
    """

    classes: LayerClasses = ()

    def __init__(self, classes: LayerClasses = ()) -> None:
        self.classes = classes

    def check(self, saved: ckpt.StoredWeights) -> None:
        """Reject a checkpoint that cannot be placed. Collective."""

    def check_rebuilding(self, action: str) -> None:
        """Reject an action for which the model would be constructed again."""

    def build_model(self, config: Config, task: Task, ops: Ops) -> Model:
        """Build the model of a run, without its weights."""
        if task.spec.task == CUSTOM:
            return build_step_model(config.model, ops, config.train.precision)
        return rebuild_for_data(config, task, ops)

    def build_network(self, meta: ckpt.Meta, task: Task, ops: Ops) -> Model:
        """Build a hand-built model, without its weights."""
        return rebuild_network(meta, task, ops, self.classes)

    def open_module(
        self, source: ModelSource, options: ModelOptions, config: ModelConfig, ops: Ops
    ) -> Any:
        """Load a module that has no run."""
        from mpidl.inference.loading import open_module

        return open_module(source, options, config, self.device(ops))

    def device(self, ops: Ops) -> TorchDevice:
        """Return the device on which a module runs."""
        from mpidl.adapter.device import device_of

        return device_of(ops)

    def digest(self, model: Model, meta: ckpt.Meta) -> str:
        """Return a fingerprint of a run's parameters, layer state and quantization settings."""
        buffers = (model.parameters.values, model.parameters.state)
        quantization = msgspec.json.encode(meta.quantized)
        parts = [compute_digest(np.asarray(model.ops.to_host(array))) for array in buffers]
        parts += [meta.external.digest] if meta.external else []
        if meta.is_hand_built:  # the same weights may be saved with other layers or scales
            quantization += msgspec.json.encode((meta.network, meta.inputs))
        return "".join([*parts, hashlib.sha256(quantization).hexdigest()])


class LoadedModel(ABC):
    """A model with its settings. `Predictor` describes most attributes.

    Attributes:
        files: The files that it was loaded from.
        lock: Held during a user's call, because all calls share one workspace and one grid size.
        decodes_images: Whether image files are decoded as `mpidl shard` does.
        split: Runs the passes of a Hugging Face model that is split over a group of ranks.
    """

    has_run: bool
    path: Path
    files: Sequence[Path]
    title: str
    config: Config
    spec: InputSpec
    task: Task
    batch_size: int
    stored_models: StoredModels
    loss_state: RunState | None = None
    decodes_images = True
    split: PagedModel | None = None

    def __init__(
        self,
        context: Context,
        backend: Ops | str,
        options: ModelOptions | None,
        placement: Replicated,
        *,
        pytorch: bool,
    ) -> None:
        self.options = options or ModelOptions()
        self.placement = placement
        self.lock = CopyableLock()
        self.position = StepContext(split="validation", rank=context.rank, ranks=context.size)
        if isinstance(backend, str):
            backend = create_ops_together(backend, context, pytorch=pytorch)
        self.ops = backend
        self.scoring_ops = self.ops
        announce_gpus(self.ops, context)

    def __reduce__(self) -> NoReturn:
        raise TypeError(  # the type that callers of `pickle` expect
            "cannot pickle or deep-copy a Predictor, or a Run that has loaded its model\n"
            f"  what to do: use mpidl.load_model({str(self.path)!r}), which can be copied, or pass "
            "the path to the other process and load it there"
        )

    @property
    @abstractmethod
    def network(self) -> Any:
        """The `Model` or the PyTorch module."""

    @abstractmethod
    def _create_runner(self) -> ModuleRunner: ...

    @abstractmethod
    def compute_digest(self) -> str:
        """Return a fingerprint of the weights."""

    @abstractmethod
    def step_model(self) -> Model:
        """Return the model for `validation_step`."""

    def follow(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Adapt the model to samples of another grid size, if it has a fixed one."""

    def is_chat(self) -> bool:
        """Return whether prompts go through the chat template, if there is one."""
        return True

    @property
    def sole_argument(self) -> str:
        """The only input of `forward`, if the columns of a table may form it; else ""."""
        return ""

    @property
    def device(self) -> TorchDevice:
        """The device of a PyTorch module."""
        return self.placement.device(self.ops)

    @cached_property
    def runner(self) -> ModuleRunner:
        """Calls the methods of a PyTorch module."""
        return self._create_runner()

    @cached_property
    def pretrained(self) -> PretrainedModule | None:
        """The module, if it is one of mpidl's own for a Hugging Face model."""
        if self.spec.task != CUSTOM:
            return None
        from mpidl.models.pretrained.model import PretrainedModule

        module = self.runner.module
        return module if isinstance(module, PretrainedModule) else None

    @cached_property
    def processor(self) -> Processor | None:
        """The processor of `pretrained`."""
        return None if self.pretrained is None else self._configure(self.pretrained.processor)

    def _configure(self, processor: Processor) -> Processor:
        return processor.with_settings(truncate=True) if self.options.truncate else processor

    def describe(self) -> dict[str, str]:
        """Return the name of the model and of the code that runs."""
        about = {"model": str(self.path)}
        if (code := self.config.model.found()) is not None:
            checksum = "" if code.name in SHIPPED else f" (SHA-256 {code.sha256[:16]})"
            about["code"] = code.name + checksum
        return about


class LoadedRun(LoadedModel):
    """The model of a checkpoint. The caller loads its weights. Collective.

    Args:
        code: A module that replaces the code of the run.
    """

    has_run = True

    @falling_back_to_cpu
    def __init__(
        self,
        path: Path,
        meta: ckpt.Meta,
        context: Context,
        backend: Ops | str,
        placement: Replicated,
        options: ModelOptions | None = None,
        code: str = "",
    ) -> None:
        super().__init__(
            context, backend, options, placement, pytorch=is_in_pytorch(meta.parameters)
        )
        activity = f"building the model of {path} for inference"
        with context.fail_together(activity):
            self.spec = read_trained_spec(meta, path)
        self.spec = self._trained_spec = with_dimension_names(self.spec, meta, context)
        if tiles := self.options.tiles:
            self.spec = msgspec.structs.replace(self.spec, tiles=tiles)
        self.path = path
        self._code = code
        with context.fail_together(activity), using_stored(meta.pretrained):
            self.build(meta, path, announce=context.is_root)
            compare_model_files(self.config, meta, context)
        self.absolute_path = path.absolute()  # a copy may have another working directory
        self.files = (path,)
        self.meta = meta
        self.title = "custom" if meta.is_hand_built else self.config.model.name
        self.stored_models = meta.pretrained
        self.batch_size = max(
            self.config.train.global_batch // self.config.train.micro_batch_count, 1
        )
        self.position = self._find_position()

    def build(self, meta: ckpt.Meta, path: Path, *, announce: bool) -> None:
        """Create the settings, the task and the model for `spec`. Not collective."""
        code = self._code
        self.config = choose_config(meta, path, code, announce=announce)
        task = self.config.task.create(self.spec)
        with as_saved(meta), sparing_memory(bool(meta.pretrained)):
            if meta.is_hand_built:
                self.model = self.placement.build_network(meta, task, self.ops)
            else:
                build = partial(self.placement.build_model, self.config, task, self.ops)
                self.model = self._build_for(task, build, meta.module_call, is_recorded=not code)
        if code:
            check_trained_layout(meta, self.model, path)
        if announce and (warning := doubt_pairing(task, self.config.task.prediction)):
            logger.warning(warning)
        self._wrap_model(task)

    def _wrap_model(self, task: Task) -> None:
        self.task = task
        self.inputs = self.own_inputs = Inputs(task, self.model)
        self.through: Forward = task.through_samples(self.model)

    def _find_position(self) -> StepContext:
        meta, epochs = self.meta, self.config.train.epochs
        steps = (meta.step - meta.epoch_step) // meta.epoch if meta.epoch else 0
        epoch = max(meta.epoch - (meta.epoch_step == 0), 0)
        total = self.config.train.steps or epochs * steps
        epochs = -(-total // steps) if steps else epochs
        totals: dict[str, Any] = {"epoch_steps": steps, "total_steps": total}
        return replace(self.position, step=meta.step, epoch=epoch, epochs=epochs, **totals)

    @property
    def network(self) -> Model:
        return self.model

    def _create_runner(self) -> ModuleRunner:
        from mpidl.inference.runner import ModuleRunner

        layer = step_layer(self.model)
        return ModuleRunner(layer.module, self.device, self.title, layer)

    def _configure(self, processor: Processor) -> Processor:
        if self.options.tokenizer:
            what = "a fine-tuned model always uses the tokenizer that it was trained with"
            raise ConfigError(what, option="--tokenizer", remedy="omit the option")
        return super()._configure(processor)

    def compute_digest(self) -> str:
        return self.placement.digest(self.model, self.meta)

    def step_model(self) -> Model:
        return self.model

    def is_chat(self) -> bool:
        return was_trained_with_template(self.meta, self.config)

    def follow(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        task = regrid(self.task, shapes)
        is_module = is_in_pytorch(self.meta.parameters)
        if is_module and self.model.takes_ids and not self.task.gives_tokens:
            task = resize_inputs(self.task, shapes, are_ids=True)
        if task is self.task or self.meta.quantized is not None:
            return
        if is_module:
            self._follow_with_module(task)
        elif not self.spec.apart:
            self.use_task(task)

    def _follow_with_module(self, task: Task) -> None:
        """Let the module's trial decide whether it takes the sizes of `task`."""
        try:
            self.use_task(task)
        except ConfigError as error:
            # A label may have the length of an input by chance.
            if task.spec.target != self.spec.target and not isinstance(error, DryRunError):
                spec = msgspec.structs.replace(task.spec, target=self.spec.target)
                with suppress(ConfigError):
                    return self.use_task(task._copy_with_input_spec(spec))
            shapes = ", ".join(f"{field.name} {field.shape}" for field in self.spec.features)
            remedy = f"give samples of the shapes {shapes}, or {error.remedy}"
            raise error.replace(remedy=remedy) from error

    def use_task(self, task: Task) -> None:
        """Adapt the model to a task that differs only in its grid size and its tiles."""
        self.placement.check_rebuilding("take another grid size than that of the training data")
        if not task.spec.tiles or task.for_model().input_shape != self.model.input_shape:
            self.model = self._rebuild(task)
        self.spec = task.spec
        self._wrap_model(task)

    def _rebuild_from_settings(self, task: Task) -> Model:
        build = partial(rebuild_for_data, self.config, task, self.ops)
        return self._build_for(task, build, self.meta.module_call, is_recorded=False)

    def _build_for(
        self, task: Task, build: Callable[[], Model], call: ModuleCall | None, *, is_recorded: bool
    ) -> Model:
        """Build the model, whose code and sample sizes may differ from those of its training.

        Args:
            is_recorded: Whether `call` replaces the test passes for the size of the training.
        """
        try:
            return build_for_inference(build, call if is_recorded else None)
        except ConfigError as error:
            is_unproven = task.spec.needs_samples and may_be_due_to_made_up_values(error)
            if call is None or not is_unproven:
                raise
            old, new = self.config.task.create(self._trained_spec).for_model(), task.for_model()
            call = call.resize(new.input_shape, old.spec.target.shape, new.spec.target.shape)
            if call is None:
                raise
        # Made-up samples prove nothing about this module, so the first real batch is its trial.
        return build_for_inference(build, call)

    def _rebuild(self, task: Task) -> Model:
        """Return the model for another grid size, with the same parameters and state."""
        if self.meta.is_hand_built:
            model = self.placement.build_network(self.meta, task, self.ops)
        else:
            with as_saved(self.meta):
                model = self._rebuild_from_settings(task)
        trained = self.model.parameters
        check_same_parameters(self.model, model)
        model.parameters.values[...], model.parameters.state[...] = trained.values, trained.state
        for name in filter(trained.is_external, trained.state_slots):
            model.parameters.assign(name, trained.value(name))
        load_python_state(model, python_state_of(self.model))
        return model


def open_run(
    name: Path | str,
    file: Path,
    context: Context,
    backend: Ops | str,
    placement: Replicated,
    options: ModelOptions | None = None,
    code: str = "",
    *,
    ema: bool = True,
) -> LoadedRun:
    """Load the checkpoint `file` of the model `name`, after it has been authorized. Collective."""
    with ckpt.open_weights(file, context, verify_signature, ema=ema) as saved:
        placement.check(saved)
        if context.is_root and file.name not in (Path(name).name, ckpt.BEST):
            warn_if_best_is_lost(file, saved.meta.best_score)
        meta = with_stored_precision(saved.meta, saved.datasets)
        run = LoadedRun(saved.path, meta, context, backend, placement, options, code)
        run.loss_state = saved.state if is_code(run.config.loss.name) else None
        quantized.load(saved, run.model)
    if meta.network is not None:
        require_restored_attributes(run.model, meta.network)
    warn_of_unresolved_labels(run.task, run.model, "train the model in float64")
    return run


def with_stored_precision(meta: ckpt.Meta, datasets: Mapping[str, Dataset]) -> ckpt.Meta:
    """Return `meta` with `train.precision`, if a loop has saved mpidl's layers in float64."""
    stored = datasets.get("parameters")
    if stored is None or np.dtype(stored.dtype) != np.float64 or is_in_pytorch(meta.parameters):
        return meta
    train = meta.config.get("train", {}) | {"precision": "float64"}
    return msgspec.structs.replace(meta, config=meta.config | {"train": train})


def sparing_memory(is_pretrained: bool) -> AbstractContextManager[None]:
    """Return a context in which `from_pretrained` converts weights without keeping both copies."""
    if not is_pretrained:
        return nullcontext()
    from mpidl.adapter.mapped import releasing_mapped_pages

    return releasing_mapped_pages()


def verify_signature(file: Path) -> AbstractContextManager[None]:
    return DataAccess.of_site().file(file)
