"""Runs a PyTorch module on batches or records, and returns its outputs as named columns."""

from __future__ import annotations

import inspect
import itertools
import random
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl import step
from mpidl.adapter.device import TorchDevice
from mpidl.adapter.lightning.classes import defines
from mpidl.adapter.step.layer import EVALUATION, StepModule, call_step
from mpidl.adapter.step.terms import describe_samples, move_batch
from mpidl.adapter.tracking import failures
from mpidl.base.usercode.generators import Seeding
from mpidl.data.custom.collation import to_sample_tensor
from mpidl.errors import ConfigError, MpidlError

_NUMPY: Any = np.random  # its type stubs omit `set_bit_generator`
PREDICT = "predict_step"
VALUE = "value"  # the name of an output that is not in a dict
# An array with a row for each sample, or a list with a string or an array for each sample
OutputColumn = NDArray[Any] | list[NDArray[Any]] | list[str]
EDITED = "; for a run, name the edited module with --code FILE.py:NAME"
DEFINE = (
    "define predict_step(self, batch), which returns a tensor with a row for each sample, a list "
    "with a tensor or a string for each sample, or a dict of these"
)


class RandomStream:
    """States of the global random generators that continue from one pass to the next.

    A new seed for each pass would repeat draws after some 100,000 passes, since PyTorch's CPU
    generator uses only 32 bits of a seed.

    Args:
        seed: The argument of `torch.manual_seed`, `numpy.random.seed` and `random.seed`, from 0 to
            2**64 - 1. None draws one from the operating system.
    """

    def __init__(self, device: TorchDevice, seed: int | None = None) -> None:
        seed = secrets.randbits(64) if seed is None else seed
        self._generators = device.generators
        self._numpy = np.random.MT19937(0)
        with Seeding(self._generators):
            for generator in self._generators:
                generator.manual_seed(seed)
            _NUMPY.set_bit_generator(self._numpy)
            _NUMPY.seed(seed if seed < 1 << 32 else divmod(seed, 1 << 32))
            random.seed(seed)
            self._save()

    def _save(self) -> None:
        self._torch = [generator.get_state() for generator in self._generators]
        self._python = random.getstate()

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """Let the global generators draw from this stream within a `with` block."""
        with Seeding(self._generators):
            for generator, state in zip(self._generators, self._torch, strict=True):
                generator.set_state(state)
            _NUMPY.set_bit_generator(self._numpy)
            random.setstate(self._python)
            try:
                yield
            finally:
                self._save()


class ModuleRunner:
    """Calls a module in evaluation mode, with generators that are seeded by the sample index.

    Args:
        title: Names the module in error messages.
        layer: The layer of a run that holds the module. None for a module without a run.

    Attributes:
        copies_outputs: If False, outputs may share memory that the module's next pass overwrites.
    """

    copies_outputs = True

    def __init__(
        self, module: Any, device: TorchDevice, title: str, layer: StepModule | None = None
    ) -> None:
        self.module, self.device, self.title, self._layer = module, device, title, layer

    def predict(
        self, batch: Any, position: step.StepContext, stream: RandomStream | None = None
    ) -> dict[str, OutputColumn]:
        """Return the outputs of `predict_step`, or else of `forward`, for a collated batch.

        Args:
            stream: The source of random numbers, instead of the sample index.

        Raises:
            MpidlError: The user's code fails, or returns something that is not an array.
        """
        if defines(self.module, PREDICT):
            return self.run(PREDICT, batch, position, stream)
        try:
            return self.run(self._call_forward, batch, position, stream)
        except MpidlError as error:
            raise error.replace(remedy=DEFINE) from error

    @property
    def sole_argument(self) -> str:
        """The name of the only input of a module that has no `predict_step`; otherwise ""."""
        required = self.required_arguments
        return required[0] if len(required) == 1 else ""

    @property
    def required_arguments(self) -> list[str]:
        """The arguments of `forward` without a default; none if the module has `predict_step`."""
        return [] if defines(self.module, PREDICT) else self._arguments[1]

    @cached_property
    def _arguments(self) -> tuple[list[str], list[str]]:
        """The named arguments of `forward`, and those that have no default."""
        parameters = inspect.signature(self.module.forward).parameters.values()
        named = [p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
        return [p.name for p in named], [p.name for p in named if p.default is p.empty]

    def run(
        self,
        method: str | Callable[[Any], Any],
        batch: Any,
        position: step.StepContext,
        stream: RandomStream | None = None,
    ) -> dict[str, OutputColumn]:
        """Call a step method, or any function of the batch, and return host arrays by name."""
        if self._layer is None:
            result = self._run_plain(method, batch, position, stream)
        elif stream is None:
            result = self._layer.run(method, batch, position).result
        else:  # inside the block in which the layer has seeded the generators
            call = partial(self._layer.invoke, method) if isinstance(method, str) else method
            result = self._layer.run(stream.drawing()(call), batch, position).result
        if isinstance(result, tuple):
            names = getattr(result, "_fields", [f"{VALUE}_{index}" for index in range(len(result))])
            result = dict(zip(names, result, strict=True))
        named = result if isinstance(result, Mapping) else {VALUE: result}
        with self.device.working():
            return {
                str(name): _to_column(value, str(name), self.title, copy=self.copies_outputs)
                for name, value in named.items()
                if value is not None
            }

    def split_rows(self, outputs: dict[str, OutputColumn], count: int) -> dict[str, OutputColumn]:
        """Return the outputs with one entry for each of `count` samples.

        Raises:
            ConfigError: An output of several samples has another length.
        """
        columns = dict(outputs)
        for name, column in outputs.items():
            is_array = isinstance(column, np.ndarray)
            if (column.shape[:1] if isinstance(column, np.ndarray) else (len(column),)) == (count,):
                continue
            if count > 1 or not is_array:
                what = f"must have one entry for each of the {count} record(s) of a batch"
                raise output_error(name, what, self.title, f"{DEFINE}; or use a batch size of 1")
            columns[name] = np.asarray(column)[None]  # the batch axis has been squeezed
        return columns

    def _run_plain(
        self,
        method: str | Callable[[Any], Any],
        batch: Any,
        position: step.StepContext,
        stream: RandomStream | None,
    ) -> Any:
        call = partial(call_step, self.module, method) if isinstance(method, str) else method
        seeding: AbstractContextManager[object]
        if stream is None:
            seeding = self.device.seeded(0, EVALUATION, int(position.samples[0]), 0)
        else:
            seeding = stream.drawing()
        try:
            with self.device.working(), seeding, step.activate(position), torch.no_grad():
                return call(move_batch(batch, self.device))
        except Exception as error:
            if not failures.is_user_error(error) and not isinstance(error, OSError):
                raise
            cause = failures.describe_failure(error, self.module)
            raise MpidlError(
                f"the model fails on the {describe_samples(position.samples)}: {cause}",
                where=self.title,
                remedy=f"correct the code, or the samples that it cannot process{EDITED}",
            ) from error

    def _call_forward(self, batch: Any) -> Any:
        """Call the module's `forward` with the parts of the batch that its signature names.

        A dict batch is matched by argument name; without a run, its only field is also passed
        under another name. A tuple batch supplies the required positional arguments. Any other
        batch is passed as a single argument.
        """
        named, required = self._arguments
        if isinstance(batch, Mapping):
            given = {name: self._cast(batch[name]) for name in named if name in batch}
            if given and given.keys() >= set(required):
                return self.module(**given)
            if self._layer is None and len(batch) == 1:
                return self.module(*map(self._cast, batch.values()))
        elif isinstance(batch, list | tuple) and isinstance(batch[0], torch.Tensor):
            return self.module(*map(self._cast, batch[: max(len(required), 1)]))
        return self.module(self._cast(batch))

    def _cast(self, value: Any) -> Any:
        """Convert floats to the dtype of the weights, if there is no run and they share one."""
        if self._layer is None and isinstance(value, torch.Tensor) and value.is_floating_point():
            return value.to(*self._weight_dtypes) if len(self._weight_dtypes) == 1 else value
        return value

    @cached_property
    def _weight_dtypes(self) -> set[torch.dtype]:
        return {p.dtype for p in self.module.parameters() if p.is_floating_point()}


def convert_field(value: Any) -> Any:
    """Return a record's numbers as a tensor, with Python floats as float32; keep other values."""
    try:
        array = np.asarray(value) if isinstance(value, list | int | float | np.generic) else value
    except ValueError:  # nested lists of different lengths
        return value
    if not isinstance(array, np.ndarray) or array.dtype.kind not in "biufc":
        return value
    if array.dtype == np.uint64 and isinstance(value, list | int):
        return value  # such as a hash; PyTorch cannot stack it with the int64 of other records
    is_python_float = array.dtype.kind == "f" and not isinstance(value, np.ndarray)
    return to_sample_tensor(array.astype(np.float32) if is_python_float else array)


def share_array(array: NDArray[Any]) -> torch.Tensor:
    """Return a tensor that shares the memory of a writable array, which may be bfloat16."""
    if array.dtype.kind == "V":
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def stack_fields(records: Sequence[Mapping[str, Any]]) -> Any:
    """Return each field as one tensor if its values are tensors of one shape, else as a list."""
    batch: dict[str, Any] = {}
    for name in dict.fromkeys(name for record in records for name in record):
        values: list[Any] = [record.get(name) for record in records]
        shapes = {value.shape if isinstance(value, torch.Tensor) else None for value in values}
        batch[name] = torch.stack(values) if len(shapes) == 1 and None not in shapes else values
    return remove_names(batch)


def remove_names(fields: dict[str, Any]) -> Any:
    """Return the fields in the form that a module expects if its dataset does not return dicts.

    The fields "batch[0]", "batch[1]", ... become a list, and a sole field "batch" its value.
    """
    names = itertools.takewhile(fields.__contains__, map("batch[{}]".format, itertools.count()))
    if items := [fields[name] for name in names]:
        return items
    return fields["batch"] if fields.keys() == {"batch"} else fields


def split_fields(batch: Any) -> list[dict[str, Any]]:
    """Return the records of a dataset's batch, for a Hugging Face model.

    Raises:
        ConfigError: The batch is not a dict of columns or a list of dicts.
    """
    if isinstance(batch, list) and all(isinstance(record, Mapping) for record in batch):
        return batch
    if not isinstance(batch, Mapping):
        what = f"a Hugging Face model takes records with named fields, got {type(batch).__name__}"
        raise ConfigError(what, remedy='let the dataset return dicts, such as {"text": "..."}')
    return [dict(zip(batch, row, strict=True)) for row in zip(*batch.values(), strict=False)]


def _to_column(value: Any, name: str, where: str, *, copy: bool) -> OutputColumn:
    if isinstance(value, str):
        return [value]
    if isinstance(value, np.ndarray) and value.dtype.kind == "U":
        value = value.tolist()
    if not isinstance(value, list):
        return _to_host_array(value, name, where, copy=copy)
    if value and all(isinstance(item, str) for item in value):
        return value
    items = [_to_host_array(item, name, where) for item in value]
    return items if any(item.ndim for item in items) else np.array(items)


def _to_host_array(value: Any, name: str, where: str, *, copy: bool = True) -> NDArray[Any]:
    if isinstance(value, torch.Tensor):
        value = value.detach().to_dense().resolve_conj().cpu()
        array: NDArray[Any] = (value.float() if value.dtype == torch.bfloat16 else value).numpy()
        return np.array(array) if copy else array
    is_numeric = isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc"
    if is_numeric or isinstance(value, int | float):
        return np.array(value)
    raise output_error(name, f"must be a tensor, but is a {type(value).__name__}", where)


def output_error(name: str, what: str, where: str, remedy: str = DEFINE) -> ConfigError:
    """Return the error for an output that cannot be assigned to samples."""
    remedy += EDITED
    return ConfigError(
        f"the output {name!r} {what}", where=where, setting="model.name", remedy=remedy
    )
