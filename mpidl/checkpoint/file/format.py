"""The checkpoint format: its HDF5 datasets and its metadata.

"parameters", "state" and "optimizer.NAME" are flat arrays over the whole model. "shared.NAME" and
"own.NAME" hold the run state (`mpidl.optim.RunState`); "own.NAME" concatenates the arrays of all
ranks. "meta" is the metadata as JSON. It is not an HDF5 attribute, because those are limited to 64
KiB and the metadata grows with the number of ranks.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.checkpoint.file.network import StoredNetwork
from mpidl.checkpoint.origin import JobOrigin
from mpidl.data.schema.plan import (
    has_grid_selection,
    has_parts_of_0_10,
    has_parts_of_0_13,
    has_selection,
)
from mpidl.errors import CheckpointError, SecurityError
from mpidl.files.decoding import decode_tree
from mpidl.models.defaults import shorten
from mpidl.optim import EMA, RunState
from mpidl.privacy.section import Guarantee
from mpidl.task import InputSpec
from mpidl.usercode.code import is_code
from mpidl.usercode.module_call import ModuleCall
from mpidl.usercode.stored_models import StoredModel

VERSION = 14  # `FEATURES` lists what each version adds
LOG_VERSION = 13  # also written for a hand-built model with logarithmic scales
LOOP_STATE_VERSION = 12  # also written for a loop's other networks, device arrays and schedules
SPATIAL_VERSION = 11
HAND_BUILT_VERSION = 10  # also written for hand-built models
SHARED_FILES_VERSION = 6  # also written for files of frozen weights, and for custom loops
BUILT_IN_VERSION = 4  # earlier ones: see mpidl.migrations
COMPATIBLE_VERSIONS = range(BUILT_IN_VERSION, VERSION + 1)  # read without a migration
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
Settings = Mapping[str, Any]  # as `Config.to_tree` returns them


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
        parts: Checksums that cover all HDF5 datasets.
        ranks: Number of ranks that wrote the checkpoint.
        shared: Shapes of the shared arrays in the run state.
        own: The per-rank arrays in the run state.
        quantized: The storage format, if this is a quantized model for inference.
        origins: Provenance of the training jobs, with one entry for each change.
        teacher: Checksum of the distillation teacher, if any.
        privacy: The differential privacy guarantee, if any.
        release: The mpidl version that wrote the checkpoint.
        numbers: The scalars of the run state; used only for files of mpidl 0.1.0.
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
        empty |= {"version": SHARED_FILES_VERSION, "inputs": {}, "parameters": {}, "metrics": {}}
        fields = empty | fields
        if (call := fields.get("module_call")) and call.is_contiguous is True:
            fields["version"] = max(fields["version"], LOOP_STATE_VERSION)
        return cls(step=step, config=config, **fields)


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


@dataclass(frozen=True)
class VersionFeatures:
    """The features that need a version of the format. A run needs it if it has any of them.

    Attributes:
        defaults: A value of the setting `defaults`.
        keys: Settings as "section.key", whatever their values.
        in_settings: Finds features that depend on the values of settings.
        in_inputs: Finds features of the model's inputs and of their reading plan.
    """

    defaults: str = ""
    keys: tuple[str, ...] = ()
    in_settings: Callable[[Settings], bool] = lambda config: False
    in_inputs: Callable[[InputSpec], bool] = lambda spec: False


def _has_stencils(config: Settings) -> bool:
    model = shorten(config.get("model", {}))
    has_options = model.get("modes") == 0 or "stencil" in model or "pad_mode" in model
    return model.get("name") == "fno" and has_options


def _has_mlp_activation(config: Settings) -> bool:
    model = shorten(config.get("model", {}))
    return model.get("name") == "mlp" and "activation" in model


def _has_values_of_0_13(config: Settings) -> bool:
    return _has_mlp_activation(config) or config.get("backend", {}).get("name") == "gpu"


def _has_named_statistics(config: Settings) -> bool:
    data = config.get("data", {})
    return any(isinstance(data.get(key), str | Mapping) for key in ("mean", "std"))


def _has_axes_or_file_options(spec: InputSpec) -> bool:
    plan = spec.plan
    if plan and (plan.files or (plan.series and plan.series.within is not None)):
        return True
    return any(field.axes for field in (*spec.features, *spec.target.fields))


def _has_loss_facts(spec: InputSpec) -> bool:
    packed = spec.packed
    return bool(spec.target_form or (packed and (packed.index is None or packed.link)))


def _has_custom_code(config: Settings) -> bool:
    names = (config.get(section, {}).get("name") for section in ("model", "loss"))
    has_dataset_object = str(config.get("data", {}).get("train")).startswith("<")
    return has_dataset_object or any(map(is_code, names))


# Never change the entry of a release.
FEATURES = {
    VERSION: VersionFeatures("0.14", ("train.validate_epochs",), in_inputs=_has_loss_facts),
    LOG_VERSION: VersionFeatures(
        "0.13",
        ("data.log", "task.prediction"),
        in_settings=_has_values_of_0_13,
        in_inputs=lambda spec: bool(spec.opener or spec.interface) or has_parts_of_0_13(spec.plan),
    ),
    LOOP_STATE_VERSION: VersionFeatures("0.12"),
    SPATIAL_VERSION: VersionFeatures(
        "0.11",
        ("data.ignore_rare_gaps", "data.spatial_axes", "data.use_groups"),
        in_settings=_has_stencils,
        in_inputs=lambda spec: spec.has_constants,
    ),
    HAND_BUILT_VERSION: VersionFeatures(
        "0.10",
        ("data.aligned_axes", "train.inspect_metrics", "model.series_channels_first"),
        in_settings=lambda config: config.get("train", {}).get("precision") == "float64",
        in_inputs=lambda spec: has_parts_of_0_10(spec.plan),
    ),
    9: VersionFeatures(
        "0.9",
        ("data.exact_levels", "data.by_position", "train.skip_nonfinite"),
        in_inputs=lambda spec: bool(spec.grids) or has_grid_selection(spec.plan),
    ),
    8: VersionFeatures(
        "0.8",
        (
            *("data.named_axes", "data.share_scales", "data.spatial_weights"),
            *("data.tile", "data.tile_margin", "data.robust", "data.ramps"),
            *("data.flag_missing", "data.forward_fill", "task.predict_change", "task.linear_path"),
        ),
        in_settings=_has_named_statistics,
        in_inputs=lambda spec: spec.has_permutations or has_selection(spec.plan),
    ),
    7: VersionFeatures(
        keys=("train.steps", "optim.warmup_steps", "train.round_micro_batches"),
        in_settings=lambda config: config.get("data", {}).get("layout") == "axes",
        in_inputs=_has_axes_or_file_options,
    ),
    SHARED_FILES_VERSION: VersionFeatures(keys=("data.order", "data.drop_last")),
    5: VersionFeatures(
        keys=(
            *("data.code", "data.source", "data.workers", "data.read_bytes"),
            *("optim.groups", "optim.ema"),
        ),
        in_settings=_has_custom_code,
        in_inputs=lambda spec: bool(spec.plan and spec.plan.lines),
    ),
}


def version_for(config: Settings, spec: InputSpec | None = None) -> int:
    """Return the oldest version that can store a run, so that earlier releases may read it."""
    for version, features in sorted(FEATURES.items(), reverse=True):
        keys = (key.split(".") for key in features.keys)
        if (
            config.get("defaults") == features.defaults
            or any(key in config.get(section, {}) for section, key in keys)
            or features.in_settings(config)
            or (spec is not None and features.in_inputs(spec))
        ):
            return version
    return BUILT_IN_VERSION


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
