"""A worker rank: loads models, runs batches and generates text on request from rank 0."""

from __future__ import annotations

import gc
import itertools
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.comm import codec, mpi
from mpidl.comm.context import Context
from mpidl.data.schema.axes import MAP_AXES
from mpidl.errors import ConfigError, DataError
from mpidl.generation import Engine, Request, Sampling
from mpidl.generation.completion import GenerationEngine
from mpidl.generation.engine import BLOCK
from mpidl.generation.text import model_eos_tokens
from mpidl.inference.inputs.entrance import without_opener_code
from mpidl.inference.inputs.ids import Columns
from mpidl.inference.model_group import ModelGroup
from mpidl.inference.outputs import Passed, choose_outputs, compute
from mpidl.inference.predict import Predictor
from mpidl.models import MODELS
from mpidl.models.custom import is_in_pytorch
from mpidl.models.pretrained.processor import Processor
from mpidl.nn.layers.embedding import Embedding
from mpidl.nn.model import constant_weights
from mpidl.parallel.layers.sharded import DividedVocabulary
from mpidl.serving.protocol.messages import (
    Buffer,
    Head,
    Kind,
    Load,
    Loaded,
    RequestOutputs,
    TensorBatch,
    TextProgress,
    TextStart,
    TextStep,
    describe_error,
    pack_message,
    pack_object,
    pack_values,
    set_head,
    unpack_message,
    unpack_object,
)
from mpidl.serving.protocol.tensors import TensorOrigin, TensorSpec, check_finite, describe_tensor
from mpidl.serving.workers.independence import IndependentRequests
from mpidl.serving.workers.records import Fields, RecordModel
from mpidl.task import FieldSpec, InputSpec

if TYPE_CHECKING:
    from mpidl.serving.workers.modules import ModuleModel


def settle() -> None:
    """Collect garbage, then freeze the surviving objects so that later collections skip them.

    Otherwise each full collection scans every object, which stalls a loaded server for 40 ms.
    """
    gc.unfreeze()
    gc.collect()
    gc.freeze()


SECONDS = 5e-3  # length of a step (at least one pass); the rank's other models wait meanwhile
MAX_SENT_VALUES = 1 << 14  # of a coordinate in the description that clients get


class TextWriter:
    """Generates sequences with one language model, a few passes at a time.

    Args:
        make_engine: Returns a new engine; it takes the keyword argument `on_error`.

    Attributes:
        context: The context length in tokens.

    Raises:
        ConfigError: The model cannot generate text, or the KV cache is too small for one sequence.
    """

    def __init__(self, make_engine: Callable[..., GenerationEngine]) -> None:
        self._make_engine = make_engine
        self.reset()
        self.context = self._engine.length

    def reset(self) -> None:
        """Drop all sequences and create a new engine."""
        self._engine = self._make_engine(on_error=self._fail)
        self._failed: list[tuple[int, str]] = []
        self._texts: dict[int, int] = {}  # id in the engine -> id of the sequence
        self._numbers: dict[int, int] = {}  # and back

    def _start(self, start: TextStart) -> None:
        try:
            sampling = Sampling(
                start.temperature, start.top_k, start.top_p, start.seed, start.repetition_penalty
            )
            stop = frozenset(start.stop)
            request = Request(start.prompt, start.max_tokens, sampling, stop, start.written)
            number = self._engine.submit(request)
        except ConfigError as error:
            self._failed.append((start.text, describe_error(error)))
        else:
            self._texts[number], self._numbers[start.text] = start.text, number

    def _fail(self, number: int, error: Exception) -> None:
        """Record the error of a sequence that the engine has dropped."""
        text = self._texts[number]
        self._forget(text)
        self._failed.append((text, describe_error(error)))

    def _forget(self, text: int) -> int | None:
        number = self._numbers.pop(text, None)
        if number is not None:
            del self._texts[number]
        return number

    def step(self, step: TextStep) -> TextProgress:
        """Add and cancel the sequences in `step`, then decode for about `SECONDS`.

        Raises:
            MpidlError: The engine itself failed and dropped all sequences. The failure of a single
                sequence is reported in the result instead.
        """
        until = time.perf_counter() + SECONDS
        passes = self._engine.passes
        written: dict[int, list[int]] = {}
        ended: list[tuple[int, str]] = []
        try:
            for text in step.cancel:
                number = self._forget(text)
                if number is not None:
                    self._engine.cancel(number)
            for start in step.start:
                self._start(start)
            while self._engine.busy:
                tokens, finished = self._engine.step()
                for number, token in tokens:
                    written.setdefault(self._texts[number], []).append(token)
                for each in finished:
                    text = self._texts[each.number]
                    self._forget(text)
                    ended.append((text, each.reason))
                if time.perf_counter() >= until:
                    break
        except Exception:
            self.reset()
            raise
        failed, self._failed = tuple(self._failed), []
        return TextProgress(
            tuple((text, tuple(tokens)) for text, tokens in written.items()),
            tuple(ended),
            self._engine.passes - passes,
            failed,
        )


def open_texts(predictor: Predictor, load: Load) -> tuple[TextWriter | None, dict[str, Any]]:
    """Return a `TextWriter` if the model can generate text, and the related fields of `Loaded`.

    Raises:
        ConfigError: The KV cache is too small, or the model does not support its format.
    """
    blocks = -(-load.cache_tokens // BLOCK)
    make: Callable[..., GenerationEngine]
    try:
        if predictor.task.gives_tokens and not is_in_pytorch(predictor.meta.parameters):
            # Only rank 0 needs the tokenizer, and the model can be served without one
            options: dict[str, Any] = {"blocks": blocks, "make_decoder": predictor.make_decoder}
            make, coder = partial(Engine, predictor.model, cache=load.cache, **options), None
        else:
            generator = predictor.generator(cache=load.cache, blocks=blocks)
            make, coder = generator.make_engine, generator.coder
        texts = TextWriter(make)
    except ConfigError as error:
        if error.where in ("blocks", "--cache") or error.option == "--parallel":
            raise
        return None, {"no_text": error.what}
    if not isinstance(coder, Processor):
        return texts, {"context": texts.context}
    context = texts.context - (coder.kind == "causal")  # room for one new token
    return texts, {"context": context, "processor": coder.files()}


def alone(context: Context) -> Context:
    """Return a single-rank context, so that each rank can load models independently.

    The job's core and thread settings are kept.
    """
    return replace(context, comm=mpi.load().COMM_SELF, rank=0, size=1, node=0, nodes=1)


def _outlier_scale(field: FieldSpec) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and standard deviation that normalize an input for outlier detection.

    Integer inputs get a huge standard deviation, so that they are never outliers.
    """
    field = field.without_log()
    if field.permutation:  # requests have the stored axes, so all levels share one scale
        spread = np.sqrt(np.mean(np.square(field.std)) + np.var(field.mean))
        center = np.mean(field.mean)
        field = msgspec.structs.replace(field, mean=(center.item(),), std=(spread.item(),))
    elif field.axes or field.repeated_over:  # only the last stored axis has statistics
        is_last = not field.axes or field.axes[-1] not in MAP_AXES
        count = field.shape[-1] if is_last and field.shape else 1
        field = msgspec.structs.replace(field, mean=field.mean[:count], std=field.std[:count])
    return field.mean, (2.0**64,) if field.is_integer else field.std


def _encode_spec(spec: InputSpec) -> str:
    sent = without_opener_code(spec).with_grids(spec.grids, MAX_SENT_VALUES)
    return msgspec.json.encode(sent).decode()


class ServedModel:
    """A model loaded on a worker.

    Attributes:
        about: The description that is sent to rank 0.
        texts: The text generator, or None unless this is a language model.
        records: Runs the requests; it exists only if `about.takes_records`.

    Raises:
        MpidlError: The model cannot be served, or lacks a requested output.
    """

    def __init__(self, load: Load, predictor: Predictor) -> None:
        self.predictor = predictor
        self._load = load
        self._module: ModuleModel | None = None
        self._requests = IndependentRequests()
        _check_settings(load, predictor)
        self.texts, generation = open_texts(predictor, load)
        describe = self._describe_custom if predictor.is_custom else self._describe_arrays
        self.about = msgspec.structs.replace(describe(load), **generation)

    def _describe_custom(self, load: Load) -> Loaded:
        predictor = self.predictor
        origin: TensorOrigin = "model"
        if predictor.processor is None:
            from mpidl.serving.workers.module_tensors import find_tensors
            from mpidl.serving.workers.modules import ModuleModel

            self._module = ModuleModel(predictor, load)
            inputs, outputs, origin = find_tensors(self._module, load)
        else:
            self.records = RecordModel(predictor, load.outputs, allow_nan=load.allow_nan)
            inputs, outputs = self.records.describe()
        task = predictor.spec.task if predictor.processor is None else predictor.processor.kind
        return Loaded(
            inputs,
            outputs,
            predictor.digest,
            str(predictor.path),
            task,
            0,
            tuple(predictor.class_names),
            int(predictor.model.parameters.values.nbytes) if predictor.has_run else 0,
            takes_records=predictor.processor is not None,
            origin=origin,
            step_spec=_encode_spec(predictor.spec)
            if self._module and predictor.spec.step_data
            else "",
        )

    @np.errstate(over="ignore")  # zeros may be far outside the range of a logarithmic model
    def _describe_arrays(self, load: Load) -> Loaded:
        predictor = self.predictor
        self.outputs = choose_outputs(load.outputs, predictor)
        ids = predictor.inputs.ids
        features = predictor.spec.features
        is_double = predictor.config.train.precision == "float64"
        real = "FP64" if is_double or any(f.is_far_from_zero for f in features) else "FP32"
        datatypes = {"int64": "INT64", "bool": "BOOL"}
        inputs = tuple(
            TensorSpec(
                f.name,
                "INT64" if ids else datatypes.get(f.dtype, real),
                f.shape,
                f.input_fill,
                f.sentinel_limits or None,
            )
            for f in features
        )
        walk = () if predictor.spec.apart else predictor.model.walk()
        columns = self._try_outputs(inputs, 1)
        values = predictor.model.parameters.values
        vocabulary = next(
            (layer.rows for layer in walk if isinstance(layer, (Embedding, DividedVocabulary))), 0
        )
        outputs = tuple(describe_tensor(name, array) for name, array in columns.items())
        rows = load.max_batch_size or 1  # allocate its memory before the first request
        self._try_outputs(inputs, rows)
        return Loaded(
            inputs,
            outputs,
            predictor.digest,
            str(predictor.path),
            predictor.spec.task,
            vocabulary,
            tuple(predictor.spec.target.class_names or ()),
            int(values.nbytes),
            0,
            () if ids else tuple(map(_outlier_scale, predictor.spec.features)),
            _encode_spec(predictor.spec),
            model_eos_tokens(predictor.config.model),
        )

    def _try_outputs(self, inputs: tuple[TensorSpec, ...], rows: int) -> Columns:
        """Return the outputs for made-up samples; if the model needs real ones, for zeros."""
        predictor = self.predictor
        fill = np.ones if predictor.spec.needs_samples else np.zeros
        passed = self._pass({spec.name: fill((rows, *spec.shape), spec.dtype) for spec in inputs})
        if predictor.spec.needs_samples:
            passed.outputs = np.zeros((rows, *predictor.shape), predictor.task.dtype)
        return compute(self.outputs, passed)

    def _pass(self, arrays: dict[str, NDArray[Any]]) -> Passed:
        return Passed(self.predictor, arrays, self.predictor.options.batch_size)

    def run(self, batch: TensorBatch) -> list[RequestOutputs]:
        """Return the outputs of each request of a batch.

        Raises:
            MpidlError: The model fails, or an output is not finite or has an unexpected shape.
        """
        if self._module is not None or self._runs_module:
            return self._requests.run(batch, self._run_joined)
        return self._run_joined(batch)

    def _run_joined(self, batch: TensorBatch) -> list[RequestOutputs]:
        if self._module is not None:
            return self._module.run(batch)
        if self._runs_module:  # its layers seed PyTorch's generators from the step
            seed = secrets.randbits(63) if batch.seed is None else batch.seed
            self.predictor.model.runtime.step = seed % (1 << 63)
        arrays = self._run_arrays(batch.inputs)
        return [
            RequestOutputs({name: array[end - rows : end] for name, array in arrays.items()})
            for rows, end in zip(batch.rows, itertools.accumulate(batch.rows), strict=True)
        ]

    @cached_property
    def _runs_module(self) -> bool:
        return is_in_pytorch(self.predictor.meta.parameters)

    def _run_arrays(self, inputs: dict[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
        passed = self._pass(inputs)
        packed = constant_weights(self.predictor.model, unchanged=True)  # reloads make new models
        with packed, np.errstate(all="ignore"):  # reported below
            columns = compute(self.outputs, passed)
        arrays = {}
        for spec in self.about.outputs:
            array = np.asarray(columns[spec.name], spec.dtype)
            if array.shape[1:] != spec.shape:
                raise DataError(
                    f"the output {spec.name!r} has the shape {array.shape}, not its declared shape",
                    column=spec.name,
                )
            if not self._load.allow_nan:
                check_finite(spec.name, array)
            arrays[spec.name] = array
        if any(array.dtype.kind != "f" for array in arrays.values()):
            # The argmax of NaN looks like a valid class. A masked class may be -infinity.
            check_finite("raw", passed.outputs.reshape(len(passed.outputs), -1).max(axis=1))
        return arrays


def _check_settings(load: Load, predictor: Predictor) -> None:
    """Reject settings of models.toml that do not apply to this kind of model."""
    is_module = predictor.is_custom and predictor.processor is None
    if (load.declared_inputs or load.declared_outputs) and not is_module:
        what = "input and output apply only to a module without a built-in task"
        raise ConfigError(what, remedy="remove them: this model publishes its own tensors")
    takes_samples = predictor.is_custom and (not is_module or predictor.config.data.collate)
    if takes_samples and not load.max_batch_size:
        what = "max_batch_size must be at least 1 for a Hugging Face model or with data.collate"
        raise ConfigError(f"{what}, got 0", remedy="set it to 1 to run each sample alone")


class WorkerRank:
    """Holds a worker's models and handles its messages.

    Args:
        group: The model-parallel group that this rank leads, or None.
    """

    def __init__(self, context: Context, group: ModelGroup | None = None) -> None:
        self._context = alone(context)
        self._group = group
        self._models: dict[int, ServedModel] = {}

    def answer(self, message: Buffer) -> Buffer | None:
        """Return the reply to a message, or None for STOP. Errors become FAILED replies."""
        head, body = unpack_message(message)
        if head.kind == Kind.STOP:
            if self._group is not None:
                self._group.end()
            return None
        done = Head(Kind.DONE, head.handle, head.number, head.rows)
        try:
            if head.kind in (Kind.BATCH, Kind.RECORDS):
                return self._compute(done, head.kind, body)
            if head.kind == Kind.STEP:
                return self._step(done, unpack_object(body, TextStep))
            if head.kind == Kind.LOAD:
                load = unpack_object(body, Load)
                if load.executes_again:
                    MODELS.forget(load.path)
                self._models[head.handle] = self._open(load)
                settle()
                return pack_object(done, self._models[head.handle].about)
            served = self._models.pop(head.handle, None)
            if served is not None and self._group is not None:
                self._group.close(served.predictor)
            settle()
            return pack_message(done)
        except Exception as error:
            return pack_object(done._replace(kind=Kind.FAILED), describe_error(error))

    def _open(self, load: Load) -> ServedModel:
        path, backend = Path(load.path), load.backend
        tokenizer = Path(load.tokenizer) if load.tokenizer else None
        options = msgspec.structs.replace(load.options, tokenizer=tokenizer)
        if self._group is not None:
            predictor = self._group.open(path, backend, options)
            try:
                return ServedModel(load, predictor)
            except Exception:
                self._group.close(predictor)
                raise
        return ServedModel(load, Predictor(path, self._context, backend=backend, options=options))

    def _step(self, done: Head, step: TextStep) -> Buffer:
        start = time.perf_counter_ns()
        texts = self._models[done.handle].texts
        if texts is None:
            raise DataError("the model does not generate text")
        stepped = texts.step(step)
        return pack_object(done._replace(infer=time.perf_counter_ns() - start), stepped)

    def _compute(self, done: Head, kind: int, body: Buffer) -> Buffer:
        start = time.perf_counter_ns()
        model = self._models[done.handle]
        batch = codec.unpack_buffer(body, TensorBatch if kind == Kind.BATCH else list[list[Fields]])
        before = time.perf_counter_ns()
        replies = model.run(batch) if kind == Kind.BATCH else model.records.run(batch)
        after = time.perf_counter_ns()
        done = done._replace(input=before - start, infer=after - before)
        answer = pack_values(done, replies)
        set_head(answer, done._replace(output=time.perf_counter_ns() - after))
        return answer
