"""Loads a model for inference: a run, a PyTorch module, or a Hugging Face model."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.backend import Ops
from mpidl.checkpoint.file.format import compute_digest
from mpidl.checkpoint.settings import compare_model_files
from mpidl.collectives.backend import announce_gpus, create_ops_together
from mpidl.comm.context import Context, init
from mpidl.data.admission import DataAccess
from mpidl.data.custom.dataset import Collate, collate_samples
from mpidl.data.custom.dropping import unmarked
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.image_decoding import ImageOptions, ImageReader
from mpidl.errors import ConfigError
from mpidl.extras import load_extra
from mpidl.generation.completion import TextGenerator, find_language_model
from mpidl.generation.decoder import CacheKind
from mpidl.generation.engine import Engine, MakeDecoder
from mpidl.generation.text import Coder, model_eos_tokens
from mpidl.inference.code_choice import check_trained_layout, choose_config, untrained_config
from mpidl.inference.quantization import quantized
from mpidl.inference.source import ModelOptions, SourceKind, locate_model
from mpidl.log import logger
from mpidl.modeling.build import build_for_data, build_loss, check_same_parameters
from mpidl.modeling.chat_template import was_trained_with_template
from mpidl.modeling.custom.build import build_step_model, step_layer
from mpidl.modeling.datasets import open_collate
from mpidl.modeling.frozen import as_saved
from mpidl.modeling.inputs import Inputs
from mpidl.modeling.python_state import load_python_state, python_state_of
from mpidl.models.custom import is_in_pytorch
from mpidl.nn import Forward, Loss, Model
from mpidl.optim import RunState
from mpidl.pretrained.folder import digest_files
from mpidl.pretrained.processor import Processor
from mpidl.step import StepContext
from mpidl.storage import current_operation
from mpidl.task import InputSpec, Task, regrid
from mpidl.task.custom import SPEC
from mpidl.task.spec import CUSTOM
from mpidl.usercode.code import SHIPPED, is_code
from mpidl.usercode.stored_models import using_stored

if TYPE_CHECKING:
    from mpidl.inference.runner import ModuleRunner, OutputColumn
    from mpidl.nn.torch.device import TorchDevice
    from mpidl.pretrained.model import PretrainedModule

BATCH, TEXT_BATCH = 32, 256  # records of a forward pass, if there is no run to take them from
# Tokens of a forward pass, with padding. On CPUs, larger batches only add padding and cache misses.
CPU_TOKENS, GPU_TOKENS = 512, 8192


@dataclass(frozen=True)
class PreparedRecord:
    """The model inputs of one record.

    Attributes:
        length: The number of tokens; 0 if records cannot be batched by length.
    """

    inputs: dict[str, Any]
    length: int = 0


class Predictor:
    """A model with its input preprocessing, replicated on every rank. Collective.

    This is the low-level inference API. Every model takes records (`prepare`, `predict_records`),
    and a model of a built-in task also takes arrays by field name. `Run.predict` also accepts
    DataFrames and files, and returns the original class labels.

    Args:
        path: A checkpoint file, a quantized model, or a run folder. For a folder, the best
            checkpoint is used if there is one, else the latest. Without training: "net.py:Net", or
            the folder or hub name of a Hugging Face model or PEFT adapter.
        context: The ranks that load the model (default: all ranks of the job).
        backend: Compute backend, a value of `backend.name`.
        ema: Use the moving average of the weights if the run has kept it (`optim.ema`).
        options: The weights of a module, other code, the revision and so on.

    Attributes:
        has_run: Whether the model comes from a checkpoint. If not, there is no `meta` or `model`,
            and `config` has the default settings.
        inputs: Converts samples to model inputs.
        own_inputs: Like `inputs`, but if samples are split across ranks, it selects this rank's
            slice.
        scoring_ops: The backend on which outputs are compared with targets.
        make_decoder: Decoder factory for `mpidl.generation.Engine`; None decodes on this rank.

    Raises:
        CheckpointError: The checkpoint does not exist or is corrupt.
        SecurityError: A trusted signature is required but missing.

    Example:
        >>> import numpy as np
        >>> import mpidl
        >>> x, y = [[-1.0], [1.0]] * 50, [0, 1] * 50
        >>> run = mpidl.fit(x, y, optim={"lr": 0.1}, epochs=5, verbose=False)
        >>> predictor = mpidl.Predictor(run.path)
        >>> predictor.predict({"features": np.float32([[1.0], [-1.0]])})["label"].tolist()
        [1, 0]
    """

    ops: Ops
    task: Task
    make_decoder: MakeDecoder | None = None
    options = ModelOptions()
    has_run = True
    _saved_state: RunState | None = None
    _code = ""  # replaces the code of a run
    _module: Any = None  # of a model without a run
    _position = StepContext(split="validation")

    def __init__(
        self,
        path: Path | str,
        context: Context | None = None,
        *,
        backend: str = "auto",
        ema: bool = True,
        options: ModelOptions | None = None,
    ) -> None:
        context, self.options = context or init(), options or ModelOptions()
        self._position = replace(self._position, rank=context.rank, ranks=context.size)

        def find() -> tuple[SourceKind, Path, str]:
            source = locate_model(path, options)  # only this rank downloads
            current_operation().authorize_model(source.path)
            return source.kind, source.path, source.code

        kind, file, self._code = context.on_root(
            find, f"loading {path}", tuple[SourceKind, Path, str]
        )
        if kind != "checkpoint":
            self._open_untrained(path, context, backend)
            return
        with ckpt.open_weights(file, context, _verify_signature, ema=ema) as saved:
            self._build(saved, backend)
            quantized.load(saved, self.model)

    def _open_untrained(self, name: Path | str, context: Context, backend: str) -> None:
        """Load a module or a Hugging Face model. Collective."""
        with context.fail_together(f"loading {name}"):
            load_extra("torch", f"the model {name}")
        self.ops = self.scoring_ops = create_ops_together(backend, context, pytorch=True)
        announce_gpus(self.ops, context)
        with context.fail_together(f"loading {name} for inference"), ExitStack() as verified:
            source = self._source = locate_model(name, self.options)
            for file in source.files if context.is_root else ():
                verified.enter_context(_verify_signature(file))
            self.has_run, self.path, self.spec = False, source.path, SPEC
            self.config = untrained_config(source.code, self.options.model_arg)
            self.task = self.config.task.create(self.spec)
            with _sparing_memory(bool(self.options.dtype)):
                self._module = self._open_module()
        if context.is_root and "pooling" in self.about and not self.options.pooling:
            logger.notice(f"embeddings of {name}: {self.about['pooling']} (see --pooling)")
        if context.is_root and source.code and not source.weights:
            logger.notice(f"{name} has the weights that its constructor sets (see --weights)")

    def _open_module(self) -> Any:
        from mpidl.inference.loading import open_module

        return open_module(self._source, self.options, self.config.model, self._device)

    def _build(self, saved: ckpt.StoredWeights, backend: str) -> None:
        """Build the model of a checkpoint, without loading its weights. Collective."""
        context = saved.context
        pytorch = is_in_pytorch(saved.meta.parameters)
        self.ops = create_ops_together(backend, context, pytorch=pytorch)
        announce_gpus(self.ops, context)
        activity = f"building the model of {saved.path} for inference"
        with context.fail_together(activity), using_stored(saved.meta.pretrained):
            self.config = choose_config(
                saved.meta, saved.path, self._code, announce=context.is_root
            )
            self.spec = read_trained_spec(saved.meta, saved.path)
            self.task = self.config.task.create(self.spec)
            self.scoring_ops = self.ops
            with as_saved(saved.meta), _sparing_memory(bool(saved.meta.pretrained)):
                self.model: Model = self._build_model()
            if self._code:
                check_trained_layout(saved.meta, self.model, saved.path)
            compare_model_files(self.config, saved.meta, context)
            self.inputs = self.own_inputs = Inputs(self.task, self.model)
            self.through: Forward = self.task.through_samples(self.model)
        self.path, self.meta = saved.path, saved.meta
        self._saved_state = saved.state if is_code(self.config.loss.name) else None

    def build_loss(self, ops: Ops) -> Loss:
        """Return the loss of the run, with the state that it had in the checkpoint."""
        return build_loss(self.config.loss, self.task, ops, self._saved_state)

    @property
    def is_custom(self) -> bool:
        """Whether the model takes batches of any form: it has a custom step, or has no run."""
        return self.spec.task == CUSTOM

    def _build_model(self) -> Model:
        config = self.config
        if self.is_custom:
            return build_step_model(config.model, self.ops, config.train.precision)
        return build_for_data(config.model, self.task, self.ops)

    def reject_custom(self, action: str) -> None:
        """Raise an error if the model defines its own `training_step`.

        Such a module has no fixed input arrays. `action` names what is therefore impossible.

        Raises:
            ConfigError: The model has a custom step.
        """
        if self.is_custom:
            raise ConfigError(
                f"cannot {action} a module with training_step: its inputs have no fixed form",
                file=self.path,
                remedy="use 'mpidl predict', or get the module with mpidl.load(RUN).module, or "
                "its weights with 'mpidl export RUN weights.safetensors'",
            )

    def follow(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Rebuild the model for samples of another grid size, keeping its parameters.

        Args:
            shapes: Sample shape of each field in the new data.

        Raises:
            ShapeError: The model's parameters depend on the sample size.
        """
        task = regrid(self.task, shapes)
        if task is self.task or self.meta.quantized is not None:
            return
        with as_saved(self.meta):
            model, trained = (
                build_for_data(self.config.model, task, self.ops),
                self.model.parameters,
            )
        check_same_parameters(self.model, model)
        model.parameters.values[...], model.parameters.state[...] = trained.values, trained.state
        for name in filter(trained.is_external, trained.state_slots):
            model.parameters.assign(name, trained.value(name))
        model.parameters.untouched = False
        load_python_state(model, python_state_of(self.model))
        self.task, self.spec, self.model = task, task.spec, model
        self.inputs = self.own_inputs = Inputs(task, model)
        self.through = task.through_samples(model)

    @cached_property
    def digest(self) -> str:
        """Return a fingerprint of the parameters, the layer state and the quantization settings."""
        if not self.has_run:
            return digest_files(self._source.files)
        buffers = (self.model.parameters.values, self.model.parameters.state)
        quantization = msgspec.json.encode(self.meta.quantized)
        parts = [compute_digest(np.asarray(self.ops.to_host(array))) for array in buffers]
        parts += [self.meta.external.digest] if self.meta.external else []
        return "".join([*parts, hashlib.sha256(quantization).hexdigest()])

    @property
    def trained_by_0_2(self) -> bool:
        """Whether mpidl 0.2.0 started the run, even if a later release resumed or quantized it."""
        origins = self.meta.origins  # 0.1.0 recorded none, and 0.2.0 reported itself as "0.1.0"
        return bool(origins) and origins[0].environment.get("mpidl") == "0.1.0"

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of the model's output for one sample."""
        return self.through.output_shape

    def outputs(
        self, arrays: Arrays, out: NDArray[np.float32] | None = None
    ) -> NDArray[np.float32]:
        """Return the raw model outputs, such as logits, with shape (n, *shape).

        Args:
            arrays: Unnormalized input arrays by field name, each of shape (n, *field shape).
            out: Array to write the result to (default: a new array).
        """
        self.reject_custom("pass arrays to")
        outputs = self.ops.to_host(self.through.forward(self.inputs.features(arrays))[0])
        if out is None:
            return np.array(outputs, self.task.dtype)  # the next pass reuses the memory
        out[...] = outputs
        return out

    def activations(self, arrays: Arrays, layer: str) -> NDArray[np.float32]:
        """Return the output of one layer, with shape (n, ...).

        Args:
            arrays: Unnormalized input arrays by field name, each of shape (n, *field shape).
            layer: Name of the layer.
        """
        outputs = self.model.forward(self.inputs.features(arrays), until=layer)[0]
        return np.array(self.ops.to_host(outputs), self.task.dtype)

    def predict(self, arrays: Arrays) -> dict[str, NDArray[Any]]:
        """Return the task's predictions by name, such as "label" and "probability", or "value".

        Args:
            arrays: Unnormalized input arrays by field name, each of shape (n, *field shape).
        """
        return self.task.predictions(self.outputs(arrays))

    # --- PyTorch modules ---
    @property
    def _device(self) -> TorchDevice:
        from mpidl.nn.torch.device import device_of

        return device_of(self.ops)

    @property
    def title(self) -> str:
        """The name of the model in messages."""
        folder = None if self.has_run else self._source.folder
        return self.config.model.name if folder is None else folder.name

    @cached_property
    def _runner(self) -> ModuleRunner:
        from mpidl.inference.runner import ModuleRunner

        if not self.has_run:
            return ModuleRunner(self._module, self._device, self.title)
        layer = step_layer(self.model)
        return ModuleRunner(layer.module, self._device, self.title, layer)

    @cached_property
    def _pretrained(self) -> PretrainedModule | None:
        """The module, if it is one of mpidl's own for a Hugging Face model."""
        if not self.is_custom:
            return None
        from mpidl.pretrained.model import PretrainedModule

        module = self._runner.module
        return module if isinstance(module, PretrainedModule) else None

    @cached_property
    def processor(self) -> Processor | None:
        """The processor of a Hugging Face model, also after fine-tuning; None for other models."""
        if self._pretrained is None:
            return None
        if self.has_run and self.options.tokenizer:
            what = "a fine-tuned model always uses the tokenizer that it was trained with"
            raise ConfigError(what, option="--tokenizer", remedy="omit the option")
        processor = self._pretrained.processor
        return processor.with_settings(truncate=True) if self.options.truncate else processor

    def step_model(self) -> Model:
        """Return the model for `validation_step`. Without a run, it is built on each call.

        Raises:
            ConfigError: The module has neither `validation_step` nor `training_step`.
        """
        if self.has_run:
            return self.model
        if self.processor is not None:
            what = "a Hugging Face model without a run cannot be evaluated on a stored dataset"
            remedy = "give the file of records, or the folder of images"
            raise ConfigError(what, where=self.title, remedy=remedy)
        from mpidl.inference.loading import wrap_for_evaluation

        return wrap_for_evaluation(self._module, self._open_module, self.config.model, self.ops)

    @property
    def position(self) -> StepContext:
        """The result of `step.current()`, as in the validation at the checkpoint's step."""
        if not self.has_run:
            return self._position
        meta, epochs = self.meta, self.config.train.epochs
        steps = (meta.step - meta.epoch_step) // meta.epoch if meta.epoch else 0
        epoch = max(meta.epoch - (meta.epoch_step == 0), 0)
        totals: dict[str, Any] = {"epoch_steps": steps, "total_steps": epochs * steps}
        return replace(self._position, step=meta.step, epoch=epoch, epochs=epochs, **totals)

    # --- records ---
    @cached_property
    def about(self) -> dict[str, str]:
        """The model, the code that runs, and the options that affect the outputs."""
        about = {"model": str(self.path) if self.has_run else self.title}
        if (code := self.config.model.found()) is not None:
            checksum = "" if code.name in SHIPPED else f" (SHA-256 {code.sha256[:16]})"
            about["code"] = code.name + checksum
        if not self.has_run and (folder := self._source.folder) is not None:
            about["code"] = f"{type(self._module.model).__name__} of transformers"
            about |= {"revision": folder.revision} if folder.revision else {}
            about |= {"pooling": self._module.head.describe()} if self._module.head else {}
        for key in ("weights", "model_arg", "tokenizer", "modality", "dtype", "truncate"):
            about |= {key: str(value)} if (value := getattr(self.options, key)) else {}
        return about

    @property
    def fields(self) -> Mapping[str, str]:
        """For a fine-tuned model, the training data's name of each input, such as "text"."""
        return getattr(self._pretrained, "fields", {})

    @property
    def image_options(self) -> ImageOptions:
        """The size and colors to which the images of a fine-tuned model's data were converted."""
        return getattr(self._pretrained, "image_options", ImageOptions(colors="rgb"))

    @cached_property
    def sole_argument(self) -> str:
        """For a module without a run or a `predict_step`, the only input of `forward`, or ""."""
        return "" if self.has_run or self.processor else self._runner.sole_argument

    @property
    def class_names(self) -> Sequence[str]:
        """The names of the classes; empty if the model has none."""
        if self._pretrained is not None:
            return self._pretrained.class_names
        return self.spec.target.class_names or ()

    @cached_property
    def batch_size(self) -> int:
        """The maximum number of records in a forward pass."""
        if self._pretrained is not None and not self._pretrained.supports_padding:
            return 1
        if self.options.batch_size:
            return self.options.batch_size
        if self.processor is not None and self.processor.takes == "text":
            return TEXT_BATCH
        train = self.config.train
        return max(train.global_batch // train.micro_batches, 1) if self.has_run else BATCH

    def prepare(self, record: Mapping[str, Any]) -> PreparedRecord:
        """Validate one record, and tokenize or preprocess it.

        Args:
            record: Values by field name. For a Hugging Face model see `Processor.encode_record`.

        Raises:
            MpidlError: A field is missing or invalid, or the text is too long.
        """
        if self.processor is not None:
            # A field may have the name of another input, so either all are renamed or none.
            fields = {role: name for role, name in self.fields.items() if role != "label"}
            if all(name in record for name in fields.values()):
                record = {**record, **{role: record[name] for role, name in fields.items()}}
            if self.has_run and isinstance(image := record.get("image"), bytes):
                record = {**record, "image": ImageReader(self.image_options).decode(image)}
            inputs = self.processor.encode_record(record)
            return PreparedRecord(inputs, len(inputs.get("input_ids", ())))
        if self.is_custom:
            from mpidl.inference.runner import convert_field

            return PreparedRecord({name: convert_field(value) for name, value in record.items()})
        names = [field.name for field in self.spec.features if field.name in record]
        arrays = {name: np.asarray(record[name])[None] for name in names}
        self.task.features(arrays)  # validates them
        return PreparedRecord(arrays)

    def batches(self, records: Sequence[PreparedRecord]) -> list[list[int]]:
        """Group the indices of records into batches of similar lengths, the longest first."""
        budget = GPU_TOKENS if self.ops.xp is not np else CPU_TOKENS
        batches: list[list[int]] = []
        room = 0
        for index in sorted(range(len(records)), key=lambda index: -records[index].length):
            if not room:
                length = 0 if self.options.batch_size else records[index].length
                room = min(self.batch_size, max(budget // length, 1)) if length else self.batch_size
                batches.append([])
            batches[-1].append(index)
            room -= 1
        return batches

    def collate(self, records: Sequence[PreparedRecord], samples: Sequence[int] = ()) -> Any:
        """Return the batch of a model with `is_custom`, using the run's `data.collate` if set."""
        from mpidl.inference.runner import remove_names, stack_fields

        inputs = [record.inputs for record in records]
        if self.processor is not None:
            return self.processor.collate(inputs)
        if self._collate is None:
            return stack_fields(inputs)
        items = list(map(remove_names, inputs))
        return unmarked(collate_samples(self._collate, items, list(samples), "the records"))

    @cached_property
    def _collate(self) -> Collate | None:
        return open_collate(self.config)

    def predict_records(
        self, records: Sequence[PreparedRecord], samples: Sequence[int] | None = None
    ) -> dict[str, OutputColumn]:
        """Run one batch of records, and return each output with one entry for each record.

        Args:
            samples: The records' indices in their dataset, which seed the random generators.

        Raises:
            MpidlError: The model fails, or an output cannot be assigned to the records.
        """
        if not self.is_custom:
            parts = {name: [item.inputs[name] for item in records] for name in records[0].inputs}
            return dict(self.predict({name: np.concatenate(parts[name]) for name in parts}))
        samples = range(len(records)) if samples is None else samples
        batch, position = self.collate(records, samples), self._position_of(samples)
        if self._pretrained is not None:
            return self._runner.run(self._pretrained.predict_inputs, batch, position)
        return self._runner.split_rows(self._runner.predict(batch, position), len(records))

    def predict_batch(self, batch: Any, samples: Sequence[int]) -> dict[str, OutputColumn]:
        """Return the outputs of a model with `is_custom` for a collated batch of a dataset."""
        if self.processor is None:
            return self._runner.predict(batch, self._position_of(samples))
        from mpidl.inference.runner import split_fields

        return self.predict_records(list(map(self.prepare, split_fields(batch))), samples)

    def _position_of(self, samples: Sequence[int]) -> StepContext:
        indices: Any = np.asarray(samples)
        batch = samples[0] // self.batch_size
        return replace(self.position, split="predict", batch=batch, samples=indices)

    # --- generation ---
    def generator(self, *, cache: CacheKind = "float", blocks: int = 0) -> TextGenerator:
        """Return an object that generates text with this model.

        Args:
            cache: The format of a built-in model's KV cache.
            blocks: The size of that cache; see `mpidl.generation.Engine`.

        Raises:
            ConfigError: The model is not a language model, or its tokenizer is missing.
        """
        tokenizer, holder = self.options.tokenizer, self.model if self.has_run else self._module
        if (language_model := find_language_model(holder)) is not None:
            from mpidl.generation.transformers_engine import TransformersEngine, find_processor

            if cache != "float":
                what = "a transformers model does not support an int8 KV cache"
                raise ConfigError(what, option="--cache", remedy="omit the option")
            with using_stored(self.meta.pretrained if self.has_run else {}):
                processor = find_processor(holder, language_model, self.processor, tokenizer)
            sizes = processor.max_length, self.options.batch_size
            engine = partial(TransformersEngine, language_model.eval(), self._device, *sizes)
            is_chat = not self.has_run or was_trained_with_template(self.meta, self.config)
            return TextGenerator(processor, engine, is_chat=is_chat)
        if not self.task.gives_tokens:
            what = f"the task {self.spec.task!r}" if self.has_run else "this model"
            remedy = "name a language model, or use 'mpidl predict'"
            raise ConfigError(f"{what} cannot generate text", file=self.path, remedy=remedy)
        known, eos = self.spec.features[0].reference, model_eos_tokens(self.config.model)
        coder = Coder(self.spec.target.classes or 0, tokenizer, known=known, eos=eos)
        options: dict[str, Any] = {"blocks": blocks, "make_decoder": self.make_decoder}
        return TextGenerator(coder, partial(Engine, self.model, cache=cache, **options))


def _sparing_memory(is_pretrained: bool) -> AbstractContextManager[None]:
    """Return a context in which `from_pretrained` converts weights without keeping both copies."""
    if not is_pretrained:
        return nullcontext()
    from mpidl.nn.torch.mapped import releasing_mapped_pages

    return releasing_mapped_pages()


def _verify_signature(file: Path) -> AbstractContextManager[None]:
    return DataAccess.of_site().file(file)


def read_trained_spec(meta: ckpt.Meta, path: Path) -> InputSpec:
    """Return the input schema (`InputSpec`) of a checkpoint, with a fix for mpidl 0.3.0.

    In 0.3.0, `mpidl index` stored no reading plan (the options with which files are parsed).
    Without a plan, readers ignore the `valid_range` attribute, although such models were trained
    with out-of-range values replaced by the mean. These checkpoints therefore get an empty plan.
    Checkpoints from before 0.3.0 have no "plan" key, and are left unchanged.
    """
    spec = ckpt.read_input_spec(meta, str(path))
    if spec.plan is None and spec.missing and "plan" in meta.inputs:
        return msgspec.structs.replace(spec, plan=OPEN)
    return spec
