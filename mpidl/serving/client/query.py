"""Sends the samples in a file to a server in batches, and collects the outputs in order.

Each sender thread has its own connection, and writes a disjoint range of the output rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import local
from types import EllipsisType
from typing import Any, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.base.files.decoding import decode_json
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.sources.source import MALFORMED, unusable
from mpidl.errors import ConfigError, DataError, PlatformError
from mpidl.importers.formats import detect_format, open_source
from mpidl.importers.opener.function import NO_OPENER, OpenerChoice, write_options
from mpidl.inference.inputs.entrance import ModelOpener, open_new
from mpidl.serving.client.rest import ModelDescription
from mpidl.serving.protocol.tensors import BYTES, NAMES, TensorSpec
from mpidl.task import TASKS, InputSpec
from mpidl.task.spec import reading_spec

Arrays = dict[str, NDArray[Any]]
REQUEST_BYTES = 16 << 20  # of one request; below any server's max_request_bytes by default
MAX_CONNECTIONS = 32
# What zipfile and NumPy raise for damaged archives (encrypted, unknown methods, huge shapes)
DAMAGED = (*MALFORMED, RuntimeError, TypeError, AttributeError)
_SAVE_AGAIN = "save it again without objects: numpy.save or numpy.savez"


class ModelClient(Protocol):
    """A client of one model, used by a single thread."""

    def infer(self, inputs: Mapping[str, NDArray[Any]]) -> Arrays:
        """Run the model on named input arrays and return its outputs."""

    def close(self) -> None:
        """Close the connection."""


def _read_npy(path: Path) -> Arrays:
    return {"": np.lib.format.open_memmap(path, mode="r")}


def read_npz(path: Path) -> Arrays:
    """Read all arrays of an .npz file, without unpickling. Raises one of `DAMAGED`."""
    archive = np.load(path, allow_pickle=False)
    if not isinstance(archive, np.lib.npyio.NpzFile):
        raise ValueError("it is a single array, not an archive")
    with archive:
        return {name: archive[name] for name in archive.files}


def _read_raw(path: Path) -> Arrays:
    source = open_source([path], missing=True)  # the server may refuse NaN
    return {"": source.read_field("features", 0, source.samples)}


READERS: dict[str, Callable[[Path], Arrays]] = {".npy": _read_npy, ".npz": read_npz}


def read_model_inputs(
    path: Path,
    model: ModelDescription,
    options: Mapping[str, Any] | None = None,
    opener: OpenerChoice | None = None,
) -> Arrays:
    """Read a model's inputs from a file, with the same parsing as for its training data.

    If that fails for a NumPy file or a plain CSV file, the stored values are used directly. The
    file may then hold a single sample without a batch axis, or one flattened sample per row.

    Args:
        options: The user's arguments of `open_source`.
        opener: The values of --open and --arg.

    Raises:
        DataError: The file cannot be read, or does not match the model's inputs.
        ConfigError: A function has read the training files, and `opener` names none.
    """
    if not ((model.spec or model.step_spec) and model.max_batch_size):
        return fit_inputs(read_arrays(path), model, path)
    try:
        spec = _decode_spec(model)
    except PlatformError:
        if path.suffix not in READERS:
            raise
        return fit_inputs(read_arrays(path), model, path)
    opener = opener or OpenerChoice()
    if spec.opener and not opener.name:  # a client never runs code that a server sends or names
        raise ConfigError(
            f"the training files were read by {spec.opener.name}, which the server does not run",
            option="--open",
            remedy=f"name your copy of that function, with each --arg of the training: "
            f"{write_options(spec.opener)}; if the file holds its results, add --open {NO_OPENER}",
        )
    is_direct = opener.name in ("", NO_OPENER)
    opening = open_new(
        spec,
        [path],
        options=options,
        function=ModelOpener(spec, None, opener),
        aligns=_has_plain_outputs(spec),
    )
    if spec.step_data:
        names = [field.name for field in reading_spec(spec).features]
        takes_fields = {tensor.name for tensor in model.inputs} <= {*names}
        if is_direct and (path.suffix in READERS or not takes_fields):
            return fit_inputs(read_arrays(path), model, path)
        may_be_plain = bool(options and options.get("by_position"))
    else:
        names = []
        has_columns = any(field.columns for field in spec.features)
        may_be_plain = path.suffix in READERS or (path.suffix == ".csv" and not has_columns)
    try:
        with opening as opened:
            arrays = opened.read()
        return fit_inputs({n: arrays[n] for n in names or arrays if n in arrays}, model, path)
    except DataError as error:
        if is_direct and may_be_plain:
            return fit_inputs(read_arrays(path), model, path)
        if is_direct and spec.step_data and path.suffix == ".csv":
            remedy = error.remedy + f"; to take the columns as they are, add {BY_POSITION}"
            raise error.replace(remedy=remedy) from None
        raise


def _has_plain_outputs(spec: InputSpec) -> bool:
    """Return whether no output can follow an axis of the input, whose order may then change."""
    targets = spec.target.fields
    are_numbers = all(field.columns or math.prod(field.shape) == 1 for field in targets)
    return bool(targets) and are_numbers and not spec.step_data


def _decode_spec(model: ModelDescription) -> InputSpec:
    with suppress(msgspec.MsgspecError):
        spec = decode_json(model.spec or model.step_spec, InputSpec)
        if spec.step_data or spec.task in TASKS:
            return spec
    raise PlatformError(  # from a newer server
        f"the server describes the model {model.name!r} in a format that this client does not know",
        remedy="install the release of mpidl that the server has, or send a .npz file",
    )


def check_input_file(path: Path) -> None:
    """Raise DataError if a file is unreadable or has an unknown format."""
    with reading(path), open(path, "rb"):
        pass  # missing, or out of reach
    if path.suffix not in READERS:
        detect_format(path)


def read_arrays(path: Path) -> Arrays:
    """Return the arrays in a file by name. A format without names yields the single key ""."""
    check_input_file(path)
    try:
        return READERS.get(path.suffix, _read_raw)(path)
    except DAMAGED as error:
        raise unusable(error, path, _SAVE_AGAIN) from error


def fit_inputs(arrays: Arrays, model: ModelDescription, path: Path) -> Arrays:
    """Match the arrays of a file to a model's inputs, each of shape (n, *shape).

    Arrays that the model does not need are ignored. If there is one array and one input, their
    names need not match.

    Raises:
        DataError: An input is missing, or has the wrong shape or dtype.
    """
    if model.origin != "model":
        return _check_lengths(_fit_module(arrays, model, path), model, path)
    if not model.inputs or model.inputs[0].datatype == BYTES:
        what = f"the model {model.name!r} has no fixed input arrays, so it cannot take a file"
        raise DataError(what, file=path, remedy="use 'mpidl predict', or a REST or gRPC client")
    only = len(model.inputs) == 1 and len(arrays) == 1
    inputs: Arrays = {}
    for spec in model.inputs:
        array = next(iter(arrays.values())) if only else arrays.get(spec.name)
        if array is None:
            names = ", ".join(repr(name) for name in list(arrays)[:20] if name)
            raise DataError(
                f"has no array {spec.name!r}" + (f", only {names}" if names else ""),
                file=path,
                remedy=f"{describe(model)}; save them by these names in one .npz file",
                column=spec.name,
            )
        inputs[spec.name] = _fit_one(spec, array, model, path) if model.max_batch_size else array
    return _check_lengths(inputs, model, path)


def _fit_module(arrays: Arrays, model: ModelDescription, path: Path) -> Arrays:
    """Return the arrays of a file that a module takes. The server validates them."""
    names = [spec.name for spec in model.inputs]
    if len(arrays) == 1 and (len(names) == 1 or "" in arrays):
        if len(names) > 1:
            what = f"has one array, but the model takes {', '.join(names)}"
            raise DataError(what, file=path, remedy="save them by these names in one .npz file")
        arrays = {names[0] if names else "batch": next(iter(arrays.values()))}
    if model.origin == "declaration":
        arrays = {name: array for name, array in arrays.items() if name in names} or arrays
    inputs = dict(arrays)
    for spec in model.inputs if model.origin != "signature" else ():
        if (array := arrays.get(spec.name)) is None:
            continue
        is_table = path.suffix not in READERS and model.max_batch_size and -1 not in spec.shape
        if is_table and array[:1].size == np.prod(spec.shape):
            inputs[spec.name] = array.reshape(len(array), *spec.shape)
    for name, array in inputs.items():
        if array.dtype.kind not in "US" and array.dtype.newbyteorder("=") not in NAMES:
            what = f"the array {name!r} must hold real numbers or strings, got {array.dtype}"
            raise DataError(what, file=path, remedy=_SAVE_AGAIN, column=name)
    return inputs


def _check_lengths(inputs: Arrays, model: ModelDescription, path: Path) -> Arrays:
    if not model.max_batch_size:
        return inputs
    lengths = {name: len(array) if array.ndim else 0 for name, array in inputs.items()}
    if len(set(lengths.values())) > 1:
        what = f"the inputs have different numbers of samples: {lengths}"
        raise DataError(what, file=path, remedy="save the same number of samples of each input")
    if not any(lengths.values()):
        raise DataError("has no samples", file=path, remedy="check the file")
    return inputs


def _fit_one(
    spec: TensorSpec, array: NDArray[Any], model: ModelDescription, path: Path
) -> NDArray[Any]:
    """Reshape and validate one input as (n, *shape)."""
    if path.suffix not in READERS and array[:1].size == np.prod(spec.shape):
        array = array.reshape(len(array), *spec.shape)  # a line holds the elements in order
    if array.shape == spec.shape:
        array = array[np.newaxis]
    if array.shape[1:] != spec.shape or array.ndim != len(spec.shape) + 1:
        raise DataError(
            f"has samples of another shape: {list(array.shape)}, but the input {spec.name!r} takes "
            f"{['n', *spec.shape]}".replace("'n'", "n"),
            file=path,
            remedy=f"{describe(model)}; reshape the array",
            column=spec.name,
        )
    if array.dtype.kind not in "biuf":
        what = f"has elements of the dtype {array.dtype}, but {spec.name!r} takes {spec.datatype}"
        raise DataError(what, file=path, remedy=_SAVE_AGAIN, column=spec.name)
    return array


def describe(model: ModelDescription) -> str:
    """Describe a model's inputs for an error message."""
    inputs = ", ".join(
        f"{spec.name!r} of shape ({', '.join(['n', *map(str, spec.shape)])}) and datatype "
        f"{spec.datatype}"
        for spec in model.inputs
    )
    return f"the model {model.name!r} takes {inputs}"


def convert_input(array: NDArray[Any], spec: TensorSpec) -> NDArray[Any]:
    """Cast an array to the input's dtype, unless its own dtype is supported and no larger."""
    small = array.dtype in NAMES and array.dtype.itemsize <= spec.dtype.itemsize
    if array.dtype.kind == "b" or not small:
        with np.errstate(over="ignore"):
            return array.astype(spec.dtype)
    return array


def slice_requests(model: ModelDescription, inputs: Arrays) -> list[slice | EllipsisType]:
    """Return the rows of each request for the samples of a file. Without a batch axis, all."""
    if not model.max_batch_size:
        return [...]
    total = len(next(iter(inputs.values())))
    row_bytes = sum(array[:1].nbytes for array in take_request(model, inputs, slice(1)).values())
    rows = max(1, min(model.max_batch_size, REQUEST_BYTES // max(1, row_bytes)))
    if model.origin != "model":  # the rows of a module may interact
        rows = model.max_batch_size if total <= model.max_batch_size else rows
    return [slice(low, min(total, low + rows)) for low in range(0, total, rows)]


def take_request(model: ModelDescription, inputs: Arrays, rows: slice | EllipsisType) -> Arrays:
    """Return the inputs of one request, in dtypes that the protocol has."""
    if model.origin == "model":
        return {spec.name: convert_input(inputs[spec.name][rows], spec) for spec in model.inputs}
    trained = {spec.name: spec.dtype for spec in model.inputs if model.origin == "run"}
    request = {}
    for name, array in inputs.items():
        dtype = array.dtype.newbyteorder("=")
        if dtype.kind == trained.get(name, dtype).kind == "f":
            dtype = trained.get(name, dtype)
        part = array[rows].astype(dtype, copy=False)
        if part.dtype.kind == "U":
            part = np.char.encode(part)
        request[name] = part.astype(object) if part.dtype.kind == "S" else part
    return request


def join_responses(parts: Sequence[Arrays]) -> Arrays:
    """Concatenate the outputs of the requests for one file.

    Raises:
        DataError: The outputs differ in their names, or in the shape of a sample.
    """
    if len(parts) == 1:
        return parts[0]
    forms = {frozenset((name, a.shape[1:]) for name, a in part.items()) for part in parts}
    if len(forms) > 1:
        raise DataError(
            "the outputs of the requests cannot be joined, since their names or shapes differ",
            remedy="let predict_step return a list with a tensor for each sample",
        )
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def infer_all(
    connect: Callable[[], ModelClient], model: ModelDescription, inputs: Arrays
) -> Arrays:
    """Run all samples through a model and return its outputs in sample order.

    Requests run concurrently on several connections to keep all ranks of the server busy.

    Args:
        connect: Returns a client of the model, for one thread.
        inputs: The result of `fit_inputs`.
    """
    requests = slice_requests(model, inputs)
    per_thread = local()
    senders: list[ModelClient] = []

    def send(rows: slice | EllipsisType) -> Arrays:
        if not hasattr(per_thread, "sender"):
            per_thread.sender = connect()
            senders.append(per_thread.sender)
        outputs: Arrays = per_thread.sender.infer(take_request(model, inputs, rows))
        if model.origin == "model" and isinstance(rows, slice):
            _check_outputs(model, outputs, rows.stop - rows.start)
        return outputs

    pool = ThreadPoolExecutor(min(MAX_CONNECTIONS, 2 * model.ranks, len(requests)))
    try:
        return join_responses(list(pool.map(send, requests)))
    finally:
        pool.shutdown(cancel_futures=True)
        for sender in senders:
            sender.close()


def _check_outputs(model: ModelDescription, outputs: Arrays, rows: int) -> None:
    for spec in model.outputs:
        shape = outputs[spec.name].shape if spec.name in outputs else None
        if shape != (rows, *spec.shape):
            raise PlatformError(
                f"the response does not fit the request: the output {spec.name!r} must have the "
                f"shape {(rows, *spec.shape)}, got {shape}",
                remedy="send the file again if the model was replaced meanwhile",
            )
