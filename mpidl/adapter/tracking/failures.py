"""Describe an exception of a user's module or loss with its layer and its traceback."""

from __future__ import annotations

import re
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpidl.errors import MpidlError, is_memory_error

MAX_FRAMES = 12
MAX_MESSAGE = 2000  # characters

_PACKAGE = f"{Path(__file__).parents[2]}/"
_CALL_WRAPPERS = ("torch/nn/modules/module.py", "torch/utils/_contextlib.py")
_SHAPE = re.compile(r"shape|channel|size of tensor|dimension|\dD input|Sizes of tensors")
_INDICES = re.compile(r"indices|index tensor|[Ee]xpected .*(Long|Int|int64)|found Long|got Long")
_MISSING = re.compile(r"forward\(\) missing \d+ required")
_STRIDES = re.compile(r"contiguous|size and stride|stride 1")
_GPU = re.compile(r"cuda|cudnn|gpu|nvidia|rocm|triton|xpu|\bhip\b", re.IGNORECASE)
_HALF = re.compile(r"half|bfloat16|float16|dtype|scalar ?type", re.IGNORECASE)


def is_user_error(error: BaseException) -> bool:
    """Return whether an exception comes from the user's code rather than from MPI or the system."""
    if isinstance(error, MpidlError | OSError) or is_memory_error(error):
        return False
    return not type(error).__module__.startswith("mpi4py")


def is_error_of_pass(error: BaseException) -> bool:
    """Return `is_user_error`, but True for an OSError too, because a pass may read files."""
    return is_user_error(error) or isinstance(error, OSError)


def is_shape_mismatch(error: BaseException) -> bool:
    """Return whether an exception of PyTorch concerns the shape of a tensor."""
    return isinstance(error, RuntimeError | ValueError | IndexError) and bool(
        _SHAPE.search(str(error))
    )


def lacks_arguments(error: Exception) -> bool:
    """Return whether mpidl's own call of `forward` has omitted required arguments."""
    if not (isinstance(error, TypeError) and _MISSING.search(str(error))):
        return False
    files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
    return all(file.startswith(_PACKAGE) or file.endswith(_CALL_WRAPPERS) for file in files)


def wants_integers(error: Exception) -> bool:
    """Return whether an exception of PyTorch concerns the dtype of indices."""
    return bool(_INDICES.search(str(error)))


def concerns_strides(error: BaseException | None) -> bool:
    """Return whether an exception of PyTorch concerns the memory layout of a tensor."""
    return bool(_STRIDES.search(str(error)))


def may_concern_dtypes(error: BaseException) -> bool:
    """Return whether 16-bit tensors may have caused an exception."""
    return bool(_HALF.search(str(error)))


def may_need_gpu(error: BaseException | None) -> bool:
    """Return whether the cause of an `MpidlError`, or the line that raised it, names a GPU."""
    while isinstance(error, MpidlError):
        error = error.__cause__
    if error is None:
        return False
    lines = [frame.line for frame in traceback.extract_tb(error.__traceback__)[-1:]]
    return not isinstance(error, FileNotFoundError) and bool(_GPU.search(f"{error} {lines}"))


def _describe_invalid_id(layer: object, ids: Any) -> str:
    """Name an id outside an embedding's table, which PyTorch's message omits; else return ""."""
    torch = sys.modules["torch"]
    is_lookup = isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag)
    if is_lookup and torch.is_tensor(ids) and ids.is_cpu and not ids.is_floating_point():
        rows = vars(layer)["num_embeddings"]
        with suppress(RuntimeError):  # a traced or nested tensor has no plain values
            for value in ids[(ids < 0) | (ids >= rows)][:1].tolist():
                return f": id {value} is outside its {rows:,} rows"
    return ""


def describe_failure(error: BaseException, module: Any = None) -> str:
    """Return the exception, the submodule that raised it, and the traceback of the user's code."""
    torch = sys.modules.get("torch")
    layers = module.named_modules() if torch and isinstance(module, torch.nn.Module) else ()
    names = {id(layer): name for name, layer in layers if name}
    place = ""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        layer = frame.f_locals.get("self")
        if id(layer) in names:
            place = f" (in the layer {names[id(layer)]}, a {type(layer).__name__}"
            place += _describe_invalid_id(layer, frame.f_locals.get("input")) + ")"
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith(_PACKAGE) and not frame.filename.endswith(_CALL_WRAPPERS)
    ]
    if len(frames) > MAX_FRAMES:
        frames[MAX_FRAMES // 2 : -MAX_FRAMES // 2] = []
    summary = f"{type(error).__name__}: {str(error).strip()[:MAX_MESSAGE]}{place}"
    lines = "".join(traceback.format_list(frames)).rstrip()
    return f"{summary}\nTraceback (most recent call last):\n{lines}" if lines else summary
