"""The checkpoint format: its HDF5 datasets and its metadata.

"parameters", "state" and "optimizer.NAME" are flat arrays over the whole model. "shared.NAME" and
"own.NAME" hold the run state (`mpidl.optim.RunState`); "own.NAME" concatenates the arrays of all
ranks. "meta" is the metadata as JSON. It is not an HDF5 attribute, because those are limited to 64
KiB and the metadata grows with the number of ranks.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files.decoding import decode_tree
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.base.usercode.stored_models import StoredModel
from mpidl.checkpoint.file.network import StoredNetwork
from mpidl.checkpoint.origin import JobOrigin
from mpidl.config.privacy import Guarantee
from mpidl.errors import CheckpointError, SecurityError
from mpidl.optim import EMA, RunState
from mpidl.task import InputSpec

VERSION = 15  # earlier ones: see mpidl.migrations
SUFFIX = ".h5"
BEST = f"best{SUFFIX}"
NAN_FILE = f"nan{SUFFIX}"  # a commit of `State` with NaN weights, from which no job resumes
META = "meta"
SHARED, OWN = "shared.", "own."
EXTERNAL = "external"  # the bytes of the frozen parameters that are not in "state"
TORCH = "torch"  # of the run state: what `mpidl.torch.State` has saved
AVERAGE = f"optimizer.{EMA}"  # the moving average of "parameters"
# Run state: "rate.eval.BUFFER:START" is a parameter after a schedule-free optimizer's `eval`.
EVALUATION_WEIGHTS = "eval"
Buffers = dict[str, NDArray[Any]]


class PartChecksum(msgspec.Struct, frozen=True):
    """The checksum of elements [start, stop) of a dataset."""

    dataset: str
    start: int
    stop: int
    sha256: str


class OwnArrays(msgspec.Struct, frozen=True):
    """The dtype and per-rank shapes of a checkpoint array that differs between ranks.

    Attributes:
        dtype: The type of the elements, the same on all ranks.
        shapes: The shape on each rank; None for a rank that has no such array.
    """

    dtype: str
    shapes: tuple[tuple[int, ...] | None, ...]

    def span(self, rank: int) -> tuple[int, int]:
        """Return the range [start, stop) of the HDF5 dataset that belongs to `rank`."""
        sizes = [0 if shape is None else math.prod(shape) for shape in self.shapes]
        start = sum(sizes[:rank])
        return start, start + sizes[rank]

    @property
    def size(self) -> int:
        """Total number of elements of all ranks."""
        return self.span(len(self.shapes) - 1)[1]


class QuantizedStorage(msgspec.Struct, frozen=True):
    """The storage format of a quantized model (see `mpidl.inference.quantization`).

    Attributes:
        mode: "none" stores floats. "weight_only" stores matrices as int8 and computes in float32.
            "dynamic" also runs the matmuls in int8.
        storage: The type of everything that is not int8.
        names: Parameters that are int8, in the order of the datasets "int8" and "scales".
        folded: Batch norms were folded into the convolutions before them.
        pruned: Fraction of the matrix elements that were set to 0.
    """

    mode: Literal["none", "weight_only", "dynamic"]
    storage: Literal["float32", "float16", "bfloat16"]
    names: tuple[str, ...]
    folded: bool
    pruned: float


class StateSpan(NamedTuple):
    """Maps `length` elements at `start` in the model's state to `stored` in an HDF5 dataset."""

    start: int
    stored: int
    length: int


class FrozenFile(msgspec.Struct, frozen=True):
    """A checkpoint's reference to the separate file that holds the run's frozen weights.

    Attributes:
        digest: SHA-256 of the checksums of that file, which determines its name.
        size: Elements of the whole state.
        spans: The elements of the state to read from that file, in ascending order.
    """

    digest: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    size: int
    spans: tuple[StateSpan, ...]


class StoredTensor(msgspec.Struct, frozen=True, array_like=True):
    """A tensor whose little-endian bytes begin at `start` in the array "external"."""

    start: Annotated[int, msgspec.Meta(ge=0)]
    shape: tuple[Annotated[int, msgspec.Meta(ge=0)], ...]
    dtype: Literal["bfloat16", "float16", "float32", "float64"]


class ExternalFile(msgspec.Struct, frozen=True):
    """A checkpoint's reference to the file of the frozen parameters that keep their own dtype.

    Attributes:
        digest: As in `FrozenFile`. Empty if the checkpoint itself has the dataset "external".
        tensors: The parameters by name. The array "state" has no elements for them.
    """

    digest: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{64})?$")]
    tensors: dict[str, StoredTensor]


class Meta(msgspec.Struct, frozen=True):
    """The metadata of a checkpoint.

    Attributes:
        epoch: The epoch in which the run resumes.
        epoch_step: The step within that epoch at which the run resumes.
        inputs: The `InputSpec` of the run.
        parameters: Name -> (start in the flat buffer, shape).
        metrics: The results and the step of the latest evaluation.
        best_score: The best score so far (see `Evaluation.score`); None before the first.
        has_better_model: Whether that score belongs to an earlier step, whose model is in best.h5.
            False if that is unknown.
        parts: Checksums that cover all HDF5 datasets.
        ranks: Number of ranks that wrote the checkpoint.
        shared: Shapes of the shared arrays in the run state.
        own: The per-rank arrays in the run state.
        quantized: The storage format, if this is a quantized model for inference.
        origins: Provenance of the training jobs, with one entry for each change.
        teacher: Checksum of the distillation teacher, if any.
        privacy: The differential privacy guarantee, if any.
        release: The mpidl version that wrote the checkpoint.
        numbers: Further scalars of the run state, which only a migration sets.
        frozen: Name -> start of a frozen parameter in the state buffer.
        thawed: The value that `parameters` would have if no parameter were frozen.
        frozen_file: The separate file of frozen weights, if any. It holds the elements that the
            HDF5 dataset "state" omits.
        sample_hashes: Hashes of a few samples of each custom dataset, by split.
        opened_files: Hashes of the project's files that the model's code has read, by path.
        pretrained: The configuration and processor of each pretrained base, by path or hub name.
        external: The frozen parameters of a module that are stored in their own dtype, if any.
        uses_chat_template: Whether the training data is in the format of the model's chat
            template; None if that is unknown, or if there is no template.
        has_uncorrected_updates: Whether an asynchronous strategy resumes without its corrections.
            Only a migration sets it; the run state keeps the fact from then on.
        has_automatic_windows: Whether the samplers of a custom loop choose their windows, on which
            its sample order depends; None for other checkpoints.
        module_call: How training has called the model, if that is a PyTorch module.
        network: The layers of a model that `save_model` or a fleet loop has saved.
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
    has_better_model: bool = False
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
    sample_hashes: dict[str, list[tuple[str, str]]] = {}
    opened_files: dict[str, str] = {}
    pretrained: dict[str, StoredModel] = {}
    external: ExternalFile | None = None
    uses_chat_template: bool | None = None
    has_uncorrected_updates: bool = False
    has_automatic_windows: bool | None = None
    module_call: ModuleCall | None = None
    network: StoredNetwork | None = None

    @property
    def is_hand_built(self) -> bool:
        """Return whether the model is built from `network` instead of the `[model]` section."""
        return self.network is not None and not self.network.is_named

    @classmethod
    def of(cls, config: dict[str, Any], step: int = 0, **fields: Any) -> Meta:
        """Return metadata of the current version, with empty values for the omitted fields."""
        empty: dict[str, Any] = {"epoch": 0, "epoch_step": 0, "best_score": None}
        empty |= {"inputs": {}, "parameters": {}, "metrics": {}}
        return cls(version=VERSION, step=step, config=config, **(empty | fields))


@dataclass(frozen=True)
class Checkpoint:
    """A loaded and verified checkpoint.

    Attributes:
        buffers: Host arrays over the whole model by name.
        state: The run state, without its per-rank entries.
    """

    path: Path
    meta: Meta
    buffers: Buffers
    state: RunState


class DamagedCheckpoint(CheckpointError):
    """A checkpoint is corrupt, so retrying the read cannot help."""


class UntrustedCheckpoint(SecurityError):
    """A checkpoint has no valid signature of a trusted signer."""


def compute_digest(array: NDArray[Any]) -> str:
    """Return the hexadecimal SHA-256 of the bytes of an array."""
    return hashlib.sha256(np.ascontiguousarray(array).view(np.uint8).data).hexdigest()


def read_input_spec(meta: Meta, where: str) -> InputSpec:
    """Return the input specification of a checkpoint.

    Raises:
        CheckpointError: A custom training loop saved the checkpoint without describing its model.
    """
    if not meta.inputs:
        remedy = (
            "build the model in Python and load it with fleet.DistributedOptimizer.resume; "
            "mpidl.save_model then writes a file with a description"
        )
        cause = meta.network.problem if meta.network else "it was saved by a custom training loop"
        if TORCH in meta.own:
            remedy = (
                "call mpidl.torch.save_model(FOLDER, model, x, y) in the loop, after "
                "state.restore() or training; x and y are some samples and their targets. Then "
                "give this command FOLDER, which may be the folder of the saved training state"
            )
        raise CheckpointError(
            f"this checkpoint has no model description: {cause}",
            file=where,
            remedy=remedy,
        )
    return decode_tree(meta.inputs, InputSpec)
