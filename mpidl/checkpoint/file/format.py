"""The format of a checkpoint: what is in the file, and what its metadata says.

Datasets: "parameters", "state" and "optimizer.NAME" over the whole model; "shared.NAME" and
"own.NAME", the run state (mpidl.optim.RunState), of which "own" holds the arrays of all ranks one
after another; "meta", the metadata as JSON. It is a dataset since it grows with the number of
ranks: an attribute of HDF5 would have to stay below 64 KiB.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.checkpoint.origin import JobOrigin
from mpidl.errors import CheckpointError, SecurityError
from mpidl.optim import EMA, RunState
from mpidl.own.code import is_code
from mpidl.privacy.section import Guarantee
from mpidl.task import InputSpec

VERSION = 5  # earlier ones: see mpidl.migrations
BUILT_IN_VERSION = 4  # written for models and losses without custom code
SUFFIX = ".h5"
BEST = f"best{SUFFIX}"
META = "meta"
SHARED, OWN = "shared.", "own."
TORCH = "torch"  # of the run state: what `mpidl.torch.State` has saved
AVERAGE = f"optimizer.{EMA}"  # the moving average of "parameters"
Buffers = dict[str, NDArray[Any]]


class PartChecksum(msgspec.Struct, frozen=True):
    """The checksum of elements [start, stop) of a dataset."""

    dataset: str
    start: int
    stop: int
    sha256: str


class OwnArrays(msgspec.Struct, frozen=True):
    """One name of `RunState.own`.

    Attributes:
        dtype: The type of the elements, the same on all ranks.
        shapes: The shape on each rank; None where a rank has no such array.
    """

    dtype: str
    shapes: tuple[tuple[int, ...] | None, ...]

    def span(self, rank: int) -> tuple[int, int]:
        """The elements [start, stop) of the dataset that belong to `rank`."""
        sizes = [0 if shape is None else math.prod(shape) for shape in self.shapes]
        start = sum(sizes[:rank])
        return start, start + sizes[rank]

    @property
    def size(self) -> int:
        """Elements of all ranks."""
        return self.span(len(self.shapes) - 1)[1]


class QuantizedStorage(msgspec.Struct, frozen=True):
    """How a model for inference is stored (mpidl.inference.quantization.quantized).

    Attributes:
        mode: "none": as floating-point numbers; "weight_only": matrices as int8, computed with in
            float32; "dynamic": products in int8 too.
        storage: The type of everything that is not int8.
        names: Parameters that are int8, in the order of the datasets "int8" and "scales".
        folded: Batch norms were folded into the convolutions before them.
        pruned: Share of the elements of matrices that were set to 0.
    """

    mode: Literal["none", "weight_only", "dynamic"]
    storage: Literal["float32", "float16", "bfloat16"]
    names: tuple[str, ...]
    folded: bool
    pruned: float


class StateSpan(NamedTuple):
    """`length` elements of the state from `start` on, which a dataset holds from `stored` on."""

    start: int
    stored: int
    length: int


class FrozenFile(msgspec.Struct, frozen=True):
    """The reference to a run's file of frozen weights (mpidl.checkpoint.file.frozen).

    Attributes:
        digest: SHA-256 of the checksums of that file, which determines its name.
        size: Elements of the whole state.
        spans: The elements of the state to read from that file, in ascending order.
    """

    digest: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    size: int
    spans: tuple[StateSpan, ...]


class Meta(msgspec.Struct, frozen=True):
    """What a checkpoint says of itself.

    Attributes:
        epoch: The epoch in which the run goes on.
        epoch_step: The step of that epoch at which it goes on.
        inputs: The `InputSpec` of the run.
        parameters: Name -> (start in the flat buffer, shape).
        metrics: What the newest evaluation has found, and its step.
        best_score: The best score so far (see `Evaluation.score`); None before the first.
        parts: Checksums that cover all datasets.
        ranks: Number of ranks that wrote it.
        shared: Shapes of the shared arrays in the run state.
        own: The arrays of single ranks in the run state.
        quantized: How its parameters are stored, where it is a model for inference only.
        origins: What the jobs that have trained it were made of (mpidl.checkpoint.origin); an entry
            for each change.
        teacher: Digest of the model that the run learns from; None: it has none.
        privacy: What its differentially private training promises; None: it was not private.
        release: The mpidl that wrote it.
        numbers: The run state as numbers in place of arrays, which files of 0.1.0 have.
        frozen: Name -> where a frozen parameter lies in the state of the layers.
        thawed: Where all parameters would lie if none was frozen; as `parameters`.
        frozen_file: Holds the elements that the dataset "state" lacks; None: it lacks none.
    """

    version: int
    step: int
    epoch: int
    epoch_step: int
    config: dict[str, Any]
    inputs: dict[str, Any]
    parameters: dict[str, tuple[int, list[int]]]
    metrics: dict[str, float]
    best_score: float | None
    parts: tuple[PartChecksum, ...] = ()
    ranks: int = 0
    shared: dict[str, tuple[int, ...]] = {}
    own: dict[str, OwnArrays] = {}
    quantized: QuantizedStorage | None = None
    origins: tuple[JobOrigin, ...] = ()
    teacher: str | None = None
    privacy: Guarantee | None = None
    release: str = ""
    numbers: dict[str, float] = {}
    frozen: dict[str, int] = {}
    thawed: dict[str, tuple[int, list[int]]] = {}
    frozen_file: FrozenFile | None = None

    @classmethod
    def of(cls, config: dict[str, Any], step: int = 0, **fields: Any) -> Meta:
        """Return metadata of the current version, with empty values for the omitted fields."""
        empty: dict[str, Any] = {"epoch": 0, "epoch_step": 0, "best_score": None}
        empty |= {"version": VERSION, "inputs": {}, "parameters": {}, "metrics": {}}
        return cls(step=step, config=config, **empty | fields)


@dataclass(frozen=True)
class Checkpoint:
    """A loaded and verified checkpoint.

    Attributes:
        buffers: Host arrays over the whole model by name.
        state: The run state, without what is the ranks' own.
    """

    path: Path
    meta: Meta
    buffers: Buffers
    state: RunState


class DamagedCheckpoint(CheckpointError):
    """The contents of a checkpoint are not what was written: trying again cannot help."""


class NotAdmitted(SecurityError):
    """Nobody who is trusted has signed a checkpoint, or it has changed since."""


def version_for(config: Mapping[str, Any]) -> int:
    """Return the version of a checkpoint with these settings.

    Version 5 adds the state of custom code, parameter groups and averaged weights. Earlier releases
    can still read the checkpoints of other runs.
    """
    names = (config.get(section, {}).get("name") for section in ("model", "loss"))
    is_new = any(map(is_code, names)) or {"groups", "ema"} & config.get("optim", {}).keys()
    data = config.get("data", {})
    is_new = is_new or {"code", "source", "workers"} & data.keys()
    is_new = is_new or str(data.get("train")).startswith("<")  # a dataset object
    return VERSION if is_new else BUILT_IN_VERSION


def compute_digest(array: NDArray[Any]) -> str:
    """The SHA-256 of the bytes of an array, in hexadecimal digits."""
    return hashlib.sha256(np.ascontiguousarray(array).view(np.uint8).data).hexdigest()


def read_input_spec(meta: Meta, where: str) -> InputSpec:
    """The inputs of a checkpoint.

    Raises:
        CheckpointError: A training loop of somebody's own has saved it, and not said what it was.
    """
    if not meta.inputs:
        remedy = (
            "make the model in Python and fill it by fleet.DistributedOptimizer.resume; "
            "what a loop saves is known where its model has the layers of "
            "mpidl.models.build_layers, and fleet.distributed_optimizer is told the loss"
        )
        if TORCH in meta.own:
            remedy = (
                "call mpidl.torch.save_model(FOLDER, model, x, y) in the loop, after "
                "state.restore() or training; x and y are some samples and their targets. Then "
                "give this command FOLDER, which may be that of the state"
            )
        raise CheckpointError(
            "was saved by a training loop of its own, and does not say what its model is",
            file=where,
            remedy=remedy,
        )
    return msgspec.convert(meta.inputs, InputSpec)
