"""Applies data augmentation to training batches on the device."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from mpidl.assembly.build import add_patch_shape
from mpidl.assembly.inputs import Inputs
from mpidl.backend import Array, Workspace, accumulator
from mpidl.backend.contract.augment import Drawn
from mpidl.backend.plain.basic import philox_words
from mpidl.config import ModelConfig
from mpidl.data import Batch
from mpidl.data import augment as augmentations  # loads its submodules on first use
from mpidl.data.augment import AugmentConfig
from mpidl.data.frames import FrameChoice
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.data.volumes import VaryingPatches, VolumeReader
from mpidl.errors import ConfigError
from mpidl.task.spec import CUSTOM_LOSS
from mpidl.train.feed.teacher import Teacher
from mpidl.train.step.engine import MicroBatch

CORNER_STREAM = 0x50415443  # id of the random stream for patches of samples that differ in size


def augment(
    config: AugmentConfig, model: ModelConfig, seed: int, inputs: Inputs, teacher: Teacher | None
) -> AugmentedInputs | None:
    """Build the pipeline that `[augment]` configures; return None if that section is empty.

    Args:
        model: The settings of `inputs.model`.
        inputs: Inputs without augmentation. Their model is prepared for the patch size, if any.
        teacher: The distillation teacher, which is prepared for the patch size too.

    Raises:
        ConfigError: An augmentation cannot be applied to these samples.
    """
    chosen = config.entries
    if not chosen:
        return None
    crops = f"the task {inputs.spec.task!r} uses random crops of the samples, which"
    in_forward = ", and augment in the forward pass of the module"
    is_autoencoder = inputs.spec.task == CUSTOM_LOSS and not inputs.spec.target.fields
    for is_unsupported, subject, advice in (
        (inputs.ids, "tokens", ""),
        (inputs.spec.apart, "the model takes several separate fields, which", in_forward),
        (inputs.task.draws, crops, ""),
        (is_autoencoder, "the inputs are the targets, which", ", and augment in a Python dataset"),
    ):
        if is_unsupported:
            remedy = f"remove the section [augment]{advice}"
            raise ConfigError(f"{subject} cannot be augmented", setting="augment", remedy=remedy)
    _check_channels(chosen, inputs)
    pipeline = augmentations.Pipeline(chosen, _describe_samples(inputs), inputs.ops)
    if pipeline.moves_targets and inputs.spec.target.weights:
        what = "data.spatial_weights belong to fixed points, but [augment] moves the targets"
        raise ConfigError(what, setting="augment", remedy="remove one of them")
    taken = pipeline.samples
    if taken.window:
        fields = len(taken.space) if taken.has_field_targets else 0
        try:
            add_patch_shape(inputs.model, model, taken.taken_shape, fields)
            if teacher is not None:
                add_patch_shape(teacher.model, teacher.config.model, taken.taken_shape, fields)
        except ConfigError as error:
            if "patch" in chosen:
                raise
            remedy = "omit augment.resized_crop.size, and store that size with mpidl shard --size"
            raise ConfigError(error.what, setting="augment.resized_crop", remedy=remedy) from error
    augmented = AugmentedInputs(inputs, pipeline, seed)
    part = inputs.task.for_part(taken.window) if pipeline.stays_in_patch else None
    # A target whose last axis is space has statistics by position, which a patch would misplace.
    if part is not None and getattr(part, "channels", 0) == getattr(inputs.task, "channels", 0):
        cut = Inputs(part, inputs.model)
        within = augmentations.Pipeline(chosen, _describe_samples(cut), inputs.ops)
        augmented.of_patches = AugmentedInputs(cut, within, seed)
    return augmented


def _describe_samples(inputs: Inputs) -> augmentations.Samples:
    spec = inputs.spec
    label = spec.target.fields
    target_shape = spec.target.shape if len(label) != 1 else label[0].model_shape
    scale, shift = (1.0, 0.0) if inputs.scalar is None else inputs.scalar
    return augmentations.Samples(
        shape=spec.shape,
        layout=spec.layout,
        targets="values" if spec.target.classes is None else "classes",
        target_shape=() if spec.task == "classification" else target_shape,
        scale=scale,
        shift=shift,
        classes=spec.target.classes or 0,
    )


def _check_channels(chosen: Mapping[str, Any], inputs: Inputs) -> None:
    """Reject per-channel normalization with augmentations that mix channels."""
    apart = inputs.scalar is None
    if "jitter" in chosen and apart:
        raise ConfigError(
            "augment.jitter mixes the channels, so it needs one normalization for all channels, "
            "but each channel is normalized separately",
            setting="augment.jitter",
            remedy='set data.normalize = "field"',
        )
    options = chosen.get("rotate")
    if options is None:
        return
    targets = any(len(set(f.mean)) > 1 or len(set(f.std)) > 1 for f in inputs.spec.target.fields)
    for key, separate, remedy in (
        ("vectors", apart, 'set data.normalize = "field"'),
        ("target_vectors", targets, "set task.normalize = false"),
    ):
        if getattr(options, key) and separate:
            raise ConfigError(
                f"augment.rotate.{key} rotates vectors, so it needs one normalization for all "
                "channels, but each channel is normalized separately",
                setting=f"augment.rotate.{key}",
                remedy=remedy,
            )


def _draw_corners(
    reader: VolumeReader,
    axes: Mapping[str, tuple[int, ...]],
    size: tuple[int, ...],
    samples: Indices,
    place: tuple[int, int],
    seed: int,
) -> Indices:
    """Return a random corner (n, spatial axes) of a patch within each sample's own size."""
    spaces = [reader.measure_space(sample, axes) for sample in samples.tolist()]
    choices = np.array(spaces, np.int64).reshape(-1, len(size)) - size + 1
    numbers = samples.astype(np.uint64)
    epoch, step = place
    words = philox_words(numbers, numbers >> np.uint64(32), epoch, CORNER_STREAM + step, seed)
    return np.asarray(words[:, : len(size)].astype(np.int64) * choices >> 32)


class AugmentedInputs:
    """Produce augmented inputs and targets, in buffers that every step reuses.

    Args:
        inputs: Produces inputs and targets without augmentation.
        seed: Seed of the random transforms.

    Attributes:
        of_patches: Gives the same results for batches that hold only the patch of each sample.
    """

    of_patches: AugmentedInputs | None = None

    def __init__(self, inputs: Inputs, pipeline: augmentations.Pipeline, seed: int) -> None:
        self._inputs = inputs
        self._pipeline = pipeline
        self._shape = pipeline.samples.taken_shape
        self._seed = seed
        self._space = inputs.ops.workspace()
        self._partners = inputs.ops.workspace()
        mixing = pipeline.mixing
        self._table = None if mixing is None else inputs.ops.to_device(mixing.quantiles)

    def choose_patches(self, reader: Reader | Mixture) -> FrameChoice | None:
        """Return the patches for a loader that reads only these; None if it must read all."""
        if self.of_patches is None and isinstance(reader, VolumeReader):
            raise ConfigError(
                "samples of different sizes need a patch along all their spatial axes, and cannot "
                "be mixed, or moved except by flip and rotate",
                setting="augment",
                remedy="remove the other geometric augmentations, or index the data with --pad 0",
                agreed=True,
            )
        if self.of_patches is None:
            return None
        spec, size = self._inputs.spec, self._pipeline.samples.window
        fields = [
            *spec.gridded_features,
            *(spec.target.fields if self._pipeline.moves_targets else ()),
        ]
        axes = {field.name: field.order[: len(size)] for field in fields}
        if isinstance(reader, VolumeReader):
            return VaryingPatches(axes, size, partial(_draw_corners, reader, axes, size))

        def starts(samples: Indices, place: tuple[int, int], seed: int) -> Indices:
            return np.asarray(self._pipeline.locate_patches(samples, self._seed, place[0]))

        return FrameChoice(axes, size, starts)

    def stage(self, batch: Batch, low: int, high: int) -> MicroBatch:
        """Return the inputs and targets of samples [low, high) of this rank's batch."""
        first = self._inputs.spec.gridded_features[0]
        if self.of_patches is not None and batch.arrays[first.name].shape[1:] != first.shape:
            return self.of_patches.stage(batch, low, high)
        if self._pipeline.mixing is None:
            return self._transform(batch, low, high, self._space)[:2]
        if batch.partner is None:
            raise ValueError("the sampler does not pair the samples")
        partner = self._transform(batch.partner, low, high, self._partners)
        # Copy the partner's targets, because `Inputs` reuses their buffer.
        other = self._partners.get("kept", partner[1].shape, partner[1].dtype)
        other[...] = partner[1]
        return self._mix(*self._transform(batch, low, high, self._space), partner[0], other)

    def _mix(
        self, x: Array, targets: Array, drawn: Drawn, other_x: Array, other: Array
    ) -> MicroBatch:
        mixing, ops, table = self._pipeline.mixing, self._inputs.ops, self._table
        assert mixing is not None and table is not None
        exact = accumulator(x.dtype)
        share = self._space.get("share", (len(x),), exact)
        mixing.apply(ops, x, other_x, share, table, drawn)
        if self._pipeline.samples.has_field_targets:
            real, rest = self._as_float(targets), self._as_float(other)
            if mixing.mix_fields(ops, real, rest, table, drawn):
                targets[...] = real
                return x, targets
        shape = (len(x), self._pipeline.samples.classes) if mixing.one_class else targets.shape
        mixed = self._space.get("mixed", shape, exact if mixing.one_class else targets.dtype)
        augmentations.mix_targets(ops, share, targets, other, mixed)
        return x, mixed

    def _transform(
        self, batch: Batch, low: int, high: int, space: Workspace
    ) -> tuple[Array, Array, Drawn]:
        """Augment each sample; return the inputs, the targets and the samples' random keys."""
        inputs, ops = self._inputs, self._inputs.ops
        numbers, arrays = batch.samples, batch.arrays
        if high - low < batch.count:
            numbers = numbers[low:high]
            arrays = {name: array[low:high] for name, array in arrays.items()}
        drawn = Drawn(ops.stage(numbers, "samples"), self._seed, batch.epoch)
        raw = inputs.task.features(arrays)
        x = space.get("x", (high - low, *self._shape), inputs.dtype)
        if inputs.scalar is not None and raw[0].dtype in (np.uint8, x.dtype):
            self._pipeline.inputs(ops.stage(raw[0], "features"), x, drawn)
        else:
            self._pipeline.inputs(inputs.features(arrays), x, drawn, normalized=True)
        return x, self._targets(inputs.targets(arrays), drawn, space), drawn

    @staticmethod
    def _as_float(targets: Array) -> Array:
        """Return targets as floats; class indices become float64, which is exact."""
        return targets if targets.dtype.kind == "f" else targets.astype(np.float64)

    def _targets(self, given: Array, drawn: Drawn, space: Workspace) -> Array:
        if not self._pipeline.moves_targets:
            return given
        real = self._as_float(given)
        shape = self._pipeline.samples.taken_target(real.shape)
        moved = space.get("moved", shape, real.dtype)
        self._pipeline.targets(real, moved, drawn)
        if moved.dtype == given.dtype:
            return moved
        converted = space.get("targets", shape, given.dtype)
        converted[...] = moved
        return converted
