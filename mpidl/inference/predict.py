"""The interface to any model for inference: a run, a PyTorch module, or a Hugging Face model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import build_loss
from mpidl.assembly.by_name import (
    DecodedArrays,
    as_samples,
    check_sentinels,
    count_field_samples,
    read_arrays,
)
from mpidl.assembly.datasets import open_collate
from mpidl.assembly.evaluate import EVALUATION, preserving_key
from mpidl.assembly.inputs import Inputs
from mpidl.backend import Array, Ops
from mpidl.base.usercode.code import is_code
from mpidl.base.usercode.stored_models import using_stored
from mpidl.comm.context import Context, init
from mpidl.config import Config
from mpidl.data.custom.dataset import Collate, collate_samples
from mpidl.data.custom.dropping import unmarked
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.missing import are_all_finite
from mpidl.errors import ConfigError
from mpidl.generation.completion import TextGenerator, find_language_model
from mpidl.generation.decoder import CacheKind
from mpidl.generation.engine import Engine, MakeDecoder
from mpidl.generation.text import Coder, model_eos_tokens
from mpidl.importers.common.image_decoding import ImageOptions, ImageReader
from mpidl.inference.any_model import open_loaded_model
from mpidl.inference.custom.arrays import StepArrays
from mpidl.inference.custom.refusal import custom_step_error
from mpidl.inference.loaded import LoadedModel, Replicated
from mpidl.inference.source import ModelOptions
from mpidl.models.pretrained.processor import Processor
from mpidl.models.weights.module import find_module_source
from mpidl.nn import Forward, Loss, Model
from mpidl.nn.layers.skip_path import network_inputs
from mpidl.nn.losses.base import squeeze
from mpidl.nn.ownership import borrowing
from mpidl.step import StepContext
from mpidl.task import InputSpec, Task
from mpidl.task.spec import CUSTOM

if TYPE_CHECKING:
    from mpidl.inference.module_step import ModuleStep
    from mpidl.inference.runner import OutputColumn

T = TypeVar("T")
MAX_TEXTS = 256  # of a forward pass
# Tokens of a forward pass, with padding. On CPUs, larger batches only add padding and cache misses.
CPU_TOKENS, GPU_TOKENS = 1024, 8192
PASS_COST = 1 / 24  # of starting a forward pass, relative to computing that many tokens
PACKED_PADDING = 32  # tokens of padding that cost as much as one token, after packing
_LOADED = "_predictor_source"
TAKEN_NAMES = ("value", "label", "probability", "raw", "sample", "key")  # by outputs and ids


@dataclass(frozen=True)
class PreparedRecord:
    """The model inputs of one record.

    Attributes:
        length: The number of tokens; 0 if records cannot be batched by length.
    """

    inputs: dict[str, Any]
    length: int = 0


class _Loaded(Generic[T]):
    """An attribute of a `Predictor` that its loaded model holds.

    Until `Predictor.__init__` has loaded the model, it is an ordinary attribute.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, predictor: Predictor | None, owner: type | None = None) -> T:
        if predictor is None:
            return cast(T, self)
        attributes = vars(predictor)
        loaded = attributes.get(_LOADED)
        if self._name in attributes and not hasattr(loaded, self._name):
            return cast(T, attributes[self._name])
        return cast(T, getattr(loaded, self._name))

    def __set__(self, predictor: Predictor, value: T) -> None:
        vars(vars(predictor).get(_LOADED, predictor))[self._name] = value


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

    ops = _Loaded[Ops]()
    scoring_ops = _Loaded[Ops]()
    path = _Loaded[Path]()
    config = _Loaded[Config]()
    spec = _Loaded[InputSpec]()
    task = _Loaded[Task]()
    options = _Loaded[ModelOptions]()
    has_run = _Loaded[bool]()
    meta = _Loaded[ckpt.Meta]()
    model = _Loaded[Model]()
    inputs = _Loaded[Inputs]()
    own_inputs = _Loaded[Inputs]()
    through = _Loaded[Forward]()
    make_decoder: MakeDecoder | None = None
    _module_step: ModuleStep | None = None
    _predictor_lock: AbstractContextManager[None] = nullcontext()  # a subclass may skip `__init__`

    def __init__(
        self,
        path: Path | str | LoadedModel,
        context: Context | None = None,
        *,
        backend: str = "auto",
        ema: bool = True,
        options: ModelOptions | None = None,
    ) -> None:
        if not isinstance(path, LoadedModel):
            path = open_loaded_model(
                path, context or init(), backend, options, Replicated(), ema=ema
            )
        self._predictor_source = path
        self._predictor_lock = path.lock
        self._replace_class_defaults()

    def _replace_class_defaults(self) -> None:
        """Set the attributes for which a subclass has a default, such as `model = None`."""
        for name, member in vars(Predictor).items():
            is_hidden = isinstance(member, _Loaded) and getattr(type(self), name) is not member
            if is_hidden and hasattr(self._predictor_source, name):
                vars(self)[name] = getattr(self._predictor_source, name)

    @cached_property
    def loaded(self) -> LoadedModel:
        """The loaded model, for mpidl's commands."""
        return self._predictor_source

    def build_loss(self, ops: Ops) -> Loss:
        """Return the loss of the run, with the state that it had in the checkpoint."""
        return build_loss(self.config.loss, self.task, ops, self._predictor_source.loss_state)

    @property
    def is_custom(self) -> bool:
        """Whether the model takes batches of any form: it has a custom step, or has no run."""
        return self.spec.task == CUSTOM

    def reject_custom(self, action: str) -> None:
        """Raise an error if the model defines its own `training_step`.

        Such a module has no fixed input arrays. `action` names what is therefore impossible.

        Raises:
            ConfigError: The model has a custom step.
        """
        if self.is_custom:
            raise custom_step_error(action, self.loaded)

    def follow(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Rebuild the model for samples of another grid size, keeping its parameters.

        Args:
            shapes: Sample shape of each field in the new data.

        Raises:
            ShapeError: The model's parameters depend on the sample size.
        """
        with self._predictor_lock:
            self._predictor_source.follow(shapes)
            self._replace_class_defaults()

    @cached_property
    def digest(self) -> str:
        """Return a fingerprint of the parameters, the layer state and the quantization settings."""
        return self._predictor_source.compute_digest()

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of the model's output for one sample."""
        return self.through.output_shape

    def _read_fields(self, arrays: Arrays) -> Arrays:
        """Return a batch whose inputs are plain arrays with the training means in their gaps."""
        fields = self.spec.features
        read = read_arrays(self.spec, arrays, fields, is_lenient=True)
        for field in fields:
            array = read[field.name]
            shape = array.shape[1:]
            if squeeze(shape) != squeeze(field.shape) and len(shape) == len(field.shape) > 1:
                count_field_samples(read, [field])  # reshaping them would mix up their axes
            if not isinstance(arrays, DecodedArrays):
                check_sentinels(field, array)
            if shape == field.shape and field.missing and not are_all_finite(array):
                read[field.name] = field.impute(array)
        return {**arrays, **read} if isinstance(arrays, dict) else read

    def _encode_arrays(self, arrays: Arrays) -> Array:
        arrays = self._read_fields(arrays)
        try:
            return self.inputs.features(arrays)
        except ValueError:
            count_field_samples(arrays, self.spec.features)  # raises an error that names the field
            raise

    def outputs(
        self, arrays: Arrays, out: NDArray[np.float32] | None = None
    ) -> NDArray[np.float32]:
        """Return the raw model outputs, such as logits, with shape (n, *shape).

        Args:
            arrays: Unnormalized input arrays by field name, each of shape (n, *field shape).
            out: Array to write the result to (default: a new array).
        """
        self.reject_custom("pass arrays to")
        with self._predictor_lock:
            x = self._encode_arrays(arrays)
            # A module may fail on an empty batch.
            if not len(x) and not self.model.parameters.gathers_in_passes:
                return np.empty((0, *self.shape), self.task.dtype) if out is None else out
            with borrowing:
                outputs = self.ops.to_host(self.through.forward(x)[0])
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
        with self._predictor_lock:
            x = network_inputs(self.task.with_skip(self.model), self._encode_arrays(arrays))
            outputs = self.model.forward(x, until=layer)[0]
            return np.array(self.ops.to_host(outputs), self.task.dtype)

    def predict(self, arrays: Arrays) -> dict[str, NDArray[Any]]:
        """Return the task's predictions by name, such as "label" and "probability", or "value".

        If the module has a `predict_step`, its outputs follow.

        Args:
            arrays: Unnormalized input arrays by field name, each of shape (n, *field shape).
        """
        with self._predictor_lock:
            outputs = self.outputs(arrays)
            predictions = self.task.predictions(outputs)
            if len(outputs) and self._has_predict_step:
                return predictions | self._run_predict_step(arrays)
            return predictions

    @cached_property
    def _has_predict_step(self) -> bool:
        """Whether the user's module has `predict_step`, although the run has a built-in task."""
        if self.is_custom or not is_code(self.config.model.name):
            return False
        if (source := find_module_source(self.model)) is None:
            return False
        from mpidl.adapter.lightning.classes import defines

        return defines(source.module, "predict_step")

    def _run_predict_step(self, arrays: Arrays) -> dict[str, NDArray[Any]]:
        """Return the outputs of `predict_step`, renamed if the task has the same names."""
        from mpidl.inference.module_step import ModuleStep

        if self.through is not self.model or self.model.parameters.gathers_in_passes:
            raise ConfigError(
                "predict_step cannot be called, because the module is only a part of this run's "
                "model, as with a rollout, tiles, a linear path or sharded weights",
                where=self.title,
                remedy="pass --output predictions, or remove predict_step",
            )
        with self._predictor_lock:
            if self._module_step is None or self._module_step.model is not self.model:
                self._module_step = ModuleStep(self.model, self.spec, self.title)
            x = self._encode_arrays(arrays)
            _, step, first = self.model.runtime.key
            first = first if step == EVALUATION else 0
            outputs = self._module_step.run(x, self._position_of(range(first, first + len(x))))
        empty = np.empty((0, *self.shape), self.task.dtype)
        taken = {*TAKEN_NAMES, *self.task.predictions(empty)}
        return {f"step_{name}" if name in taken else name: array for name, array in outputs.items()}

    # --- PyTorch modules ---
    @property
    def title(self) -> str:
        """The name of the model in messages."""
        return self._predictor_source.title

    @cached_property
    def processor(self) -> Processor | None:
        """The processor of a Hugging Face model, also after fine-tuning; None for other models."""
        return self._predictor_source.processor

    def step_model(self) -> Model:
        """Return the model for `validation_step`. Without a run, it is built on each call.

        Raises:
            ConfigError: The module has neither `validation_step` nor `training_step`.
        """
        return self._predictor_source.step_model()

    @property
    def position(self) -> StepContext:
        """The result of `step.current()`, as in the validation at the checkpoint's step."""
        return self._predictor_source.position

    # --- records ---
    @cached_property
    def about(self) -> dict[str, str]:
        """The model, the code that runs, and the options that affect the outputs."""
        about = self._predictor_source.describe()
        for key in ("weights", "model_arg", "tokenizer", "modality", "dtype", "truncate", "tile"):
            about |= {key: str(value)} if (value := getattr(self.options, key)) else {}
        return about

    @property
    def fields(self) -> Mapping[str, str]:
        """For a fine-tuned model, the training data's name of each input, such as "text"."""
        return getattr(self._predictor_source.pretrained, "fields", {})

    @cached_property
    def template(self) -> Sequence[str]:
        """For a fine-tuned model, the --template with which its training data were read."""
        return getattr(self._predictor_source.pretrained, "template", ())

    @property
    def image_options(self) -> ImageOptions:
        """The size and colors to which the images of the training data were converted."""
        fields = self.spec.step_data.fields if self.spec.step_data else {}
        known = (fields["image"].reference or {}) if "image" in fields else {}
        size = str(known.get("image_size", "")) or None
        options = ImageOptions(size=size, colors="gray" if known.get("colors") == "gray" else "rgb")
        return getattr(self._predictor_source.pretrained, "image_options", options)

    @cached_property
    def sole_argument(self) -> str:
        """For a module without a run or a `predict_step`, the only input of `forward`, or ""."""
        return self._predictor_source.sole_argument

    @property
    def class_names(self) -> Sequence[str]:
        """The names of the classes; empty if the model has none."""
        if self._predictor_source.pretrained is not None:
            return self._predictor_source.pretrained.class_names
        return self.spec.target.class_names or ()

    @cached_property
    def batch_size(self) -> int:
        """The maximum number of records in a forward pass."""
        if (
            self._predictor_source.pretrained is not None
            and not self._predictor_source.pretrained.supports_padding
        ):
            return 1
        if self.options.batch_size:
            return self.options.batch_size
        if self.processor is not None and self.processor.takes == "text":
            return MAX_TEXTS
        return self._predictor_source.batch_size

    @cached_property
    def batch_tokens(self) -> int:
        """The maximum number of tokens in a forward pass of several texts, with padding."""
        return self._choose_token_budget()

    def _choose_token_budget(self) -> int:
        has_logits = self.processor is not None and self.processor.kind == "causal"
        return CPU_TOKENS // (2 if has_logits else 1) if self.ops.xp is np else GPU_TOKENS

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
            if self._predictor_source.decodes_images and isinstance(
                image := record.get("image"), bytes
            ):
                record = {**record, "image": ImageReader(self.image_options).decode(image)}
            inputs = self.processor.encode_record(record)
            return PreparedRecord(inputs, len(inputs.get("input_ids", ())))
        if self.is_custom:
            from mpidl.inference.runner import convert_field

            record = self._step_arrays.complete(record, has_batch_axis=False)
            return PreparedRecord({name: convert_field(value) for name, value in record.items()})
        names = [field.name for field in self.spec.features if field.name in record]
        arrays = self._read_fields({name: as_samples(record[name], name)[None] for name in names})
        self.task.features(arrays)  # validates them
        return PreparedRecord(arrays)

    def batches(self, records: Sequence[PreparedRecord]) -> list[list[int]]:
        """Group the indices of records into batches of similar lengths, the longest first."""
        order = sorted(range(len(records)), key=lambda index: -records[index].length)
        lengths = [records[index].length for index in order]
        bounds = [*range(0, len(order), self.batch_size), len(order)]
        if all(lengths) and not self.options.batch_size:
            is_packed = getattr(self._predictor_source.pretrained, "packs_texts", False)
            bounds = _cut_batches(lengths, self.batch_size, self._choose_token_budget(), is_packed)
        return [order[start:stop] for start, stop in pairwise(bounds)]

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
    def _step_arrays(self) -> StepArrays:
        return StepArrays(self.spec)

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
        if not records:
            if self.is_custom:  # only a call of the module would show the names of its outputs
                return {}
            return dict(self.task.predictions(np.empty((0, *self.shape), self.task.dtype)))
        if not self.is_custom:
            parts = {name: [item.inputs[name] for item in records] for name in records[0].inputs}
            with self._predictor_lock, preserving_key(self.model.runtime):
                if samples is not None:
                    self.model.runtime.key = 0, EVALUATION, samples[0]
                return dict(self.predict({name: np.concatenate(parts[name]) for name in parts}))
        samples = range(len(records)) if samples is None else samples
        batch, position = self.collate(records, samples), self._position_of(samples)
        with self._predictor_lock:
            if self._predictor_source.pretrained is not None:
                return self._predictor_source.runner.run(
                    self._predictor_source.pretrained.predict_inputs, batch, position
                )
            runner = self._predictor_source.runner
            with self._step_arrays.explaining(batch):
                return runner.split_rows(runner.predict(batch, position), len(records))

    def predict_batch(self, batch: Any, samples: Sequence[int]) -> dict[str, OutputColumn]:
        """Return the outputs of a model with `is_custom` for a collated batch of a dataset."""
        if not len(samples):
            return {}
        if self.processor is None:
            with self._predictor_lock:
                return self._predictor_source.runner.predict(batch, self._position_of(samples))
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
            blocks: The size of that cache, in blocks of 16 tokens. A transformers model's cache
                grows up to this size, or as far as a single sequence needs.

        Raises:
            ConfigError: The model is not a language model, or its tokenizer is missing.
        """
        tokenizer = self.options.tokenizer
        holder = self._predictor_source.network
        if (language_model := find_language_model(holder)) is not None:
            from mpidl.generation.paged_engine import choose_engine
            from mpidl.generation.paged_model import PagedModel
            from mpidl.generation.transformers_engine import find_processor

            if cache != "float":
                what = "a transformers model does not support an int8 KV cache"
                raise ConfigError(what, option="--cache", remedy="omit the option")
            with using_stored(self._predictor_source.stored_models):
                processor = find_processor(holder, language_model, self.processor, tokenizer)
            engine = choose_engine(
                self._predictor_source.split
                or PagedModel(language_model.eval(), self._predictor_source.device),
                processor.max_length,
                self.options.batch_size,
                blocks,
                name=self.options.engine,
                announce=self._predictor_source.position.rank == 0,
            )
            return TextGenerator(processor, engine, is_chat=self._predictor_source.is_chat())
        if not self.task.gives_tokens:
            what = "this model" if self.is_custom else f"the task {self.spec.task!r}"
            remedy = "name a language model, or use 'mpidl predict'"
            raise ConfigError(f"{what} cannot generate text", file=self.path, remedy=remedy)
        if self.options.engine != "auto":
            what = "applies only to a transformers model"
            raise ConfigError(what, option="--engine", remedy="omit the option")
        known, eos = self.spec.features[0].reference, model_eos_tokens(self.config.model)
        coder = Coder(self.spec.target.classes or 0, tokenizer, known=known, eos=eos)
        options: dict[str, Any] = {"blocks": blocks, "make_decoder": self.make_decoder}
        return TextGenerator(coder, partial(Engine, self.model, cache=cache, **options))


def _cut_batches(
    lengths: Sequence[int], max_records: int, max_tokens: int, is_packed: bool
) -> list[int]:
    """Return the batch boundaries for descending lengths that minimize padding and passes."""
    count = len(lengths)
    costs = np.zeros(count + 1)  # of the best batches from each record on
    totals = np.cumsum([0, *lengths])
    stops = [count] * count
    for start in reversed(range(count)):
        real = totals[start + 1 : start + 1 + max_records] - totals[start]
        padding = np.arange(1, len(real) + 1) * lengths[start] - real
        tokens = real + (padding // PACKED_PADDING if is_packed else padding)
        room = max(int(tokens.searchsorted(max_tokens, "right")), 1)
        choices = tokens[:room] + costs[start + 1 : start + 1 + room]
        best = int(choices.argmin())
        costs[start] = choices[best] + round(PASS_COST * max_tokens)
        stops[start] = start + 1 + best
    bounds = [0]
    while bounds[-1] < count:
        bounds.append(stops[bounds[-1]])
    return bounds
