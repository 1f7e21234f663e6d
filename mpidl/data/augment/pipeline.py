"""Applies a run's augmentations to a micro-batch on the device."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.backend.contract.augment import Drawn
from mpidl.backend.kernels import structs
from mpidl.backend.plain.augment import draw_shifts
from mpidl.data.augment import AUGMENTATIONS
from mpidl.data.augment.base import AXES, Moving, Pointwise, Samples
from mpidl.data.augment.mixing import Mixing
from mpidl.data.augment.resized_crop import ResizedCrop
from mpidl.data.augment.transforms import Crop, Patch, Rotate
from mpidl.options import Section


class Pipeline:
    """Applies a set of augmentations to inputs, and to per-pixel targets such as masks.

    Args:
        chosen: Options of each selected augmentation, by name.

    Attributes:
        moves_targets: Whether geometric augmentations also transform the targets.
        mixing: The mixup or cutmix augmentation, if any.

    Raises:
        ConfigError: An augmentation cannot be applied to such samples.
    """

    def __init__(self, chosen: Mapping[str, Section], samples: Samples, ops: Ops) -> None:
        patch = chosen.get("patch")
        if isinstance(patch, Patch.Options):
            samples = replace(samples, window=patch.size)
        augmentations = []
        self._boxes: Array | None = None
        for name in filter(chosen.__contains__, AUGMENTATIONS):
            augmentation = AUGMENTATIONS[name](chosen[name], samples)
            augmentations.append(augmentation)
            if isinstance(augmentation, ResizedCrop):
                self._boxes = ops.to_device(augmentation.tabulate_boxes())
                if augmentation.options.size != samples.space:
                    samples = replace(samples, window=augmentation.options.size)
        self._uncropped = ops.workspace()
        self.samples = samples
        self.ops = ops
        self._moving = [each for each in augmentations if isinstance(each, Moving)]
        self.mixing = next((each for each in augmentations if isinstance(each, Mixing)), None)
        self._pointwise = [each for each in augmentations if isinstance(each, Pointwise)]
        is_geometric = bool(self._moving) or self._boxes is not None
        self.moves_targets = is_geometric and samples.has_field_targets
        crops = [each for each in self._moving if isinstance(each, Crop)]
        self._fill = crops[0].fill if crops else 0.0
        turned = [each.options for each in self._moving if isinstance(each, Rotate)]
        self._vectors = self._pairs(turned[0].vectors if turned else ())
        self._target_vectors = self._pairs(turned[0].target_vectors if turned else ())
        self._records: dict[tuple[int, int], Any] = {}

    @property
    def stays_in_patch(self) -> bool:
        """Whether the results depend only on the values within each sample's patch."""
        names = {each.name for each in self._moving}
        is_inside = "patch" in names and names <= {"patch", "flip", "rotate"}
        return is_inside and self._boxes is None and self.mixing is None

    def locate_patches(self, samples: Any, seed: int, epoch: int) -> Any:
        """Return the corner (n, spatial axes) of the patch that each of these samples gets."""
        shifts = draw_shifts(self._record(1, self.samples.channels), samples, seed, epoch)
        return shifts[:, -len(self.samples.space) :]

    def _pairs(self, pairs: tuple[tuple[int, int], ...]) -> Array | None:
        return self.ops.to_device(np.array(pairs, np.int64)) if pairs else None

    def _record(self, count: int, channels: int) -> Any:
        """Return the struct of arguments for the geometric augmentation kernel.

        There is a separate struct for each batch size and channel count, because queued CUDA
        kernels may still be reading an earlier one.
        """
        record = self._records.get((count, channels))
        if record is None:
            record = np.zeros((), structs()["augment_geometry"])
            space = (1, 1, 1, *self.samples.space)[-3:]
            for axis, size in zip(AXES, space, strict=True):
                record[axis] = record[f"o{axis}"] = size
                record[f"spread_{axis}"] = 1
            record["n"], record["c"] = count, channels
            for each in self._moving:
                each.place(record)
            self._records[count, channels] = record
        return record

    def inputs(self, raw: Array, out: Array, drawn: Drawn, *, normalized: bool = False) -> None:
        """Normalize and augment a batch of inputs.

        Args:
            raw: (n, ...) stored inputs, of dtype uint8 or `out.dtype`.
            out: (n, *taken_shape) array that receives the normalized result.
            drawn: Random seed and sample indices of the batch.
            normalized: Whether `raw` is already normalized.
        """
        if self._boxes is None:
            self._move_inputs(raw, out, drawn, normalized)
        else:
            whole = self._uncropped.get("inputs", (len(out), *self.samples.shape), out.dtype)
            self._move_inputs(raw, whole, drawn, normalized)
            self._resize(whole, out, drawn, nearest=False)
        for each in self._pointwise:
            each.apply(self.ops, out, drawn)

    def _resize(self, whole: Array, out: Array, drawn: Drawn, *, nearest: bool) -> None:
        assert self._boxes is not None
        sizes = (*whole.shape, *self.samples.taken, len(self._boxes))
        self.ops.launch("augment_resize", whole, out, self._boxes, *drawn, *sizes, int(nearest))

    def _move_inputs(self, raw: Array, out: Array, drawn: Drawn, normalized: bool) -> None:
        """Normalize the inputs, and apply the transforms that only rearrange pixels."""
        samples = self.samples
        ops = self.ops
        scale, shift = (1.0, 0.0) if normalized else (samples.scale, samples.shift)
        if self._moving:
            record = self._record(len(out), samples.channels)
            ops.augment_gather(raw, out, drawn, record, scale, shift, self._fill)
            if self._vectors is not None:
                ops.augment_vectors(out, self._vectors, drawn, record, samples.shift)
        elif normalized:
            out[...] = raw.reshape(out.shape)
        elif raw.dtype == np.uint8:
            ops.scale_u8(raw.reshape(out.shape), out, scale, shift)
        else:
            ops.scale_float(raw.reshape(out.shape), out, scale, shift)

    def targets(self, given: Array, out: Array, drawn: Drawn) -> None:
        """Apply the inputs' geometric transform to a batch of dense targets.

        Args:
            given: (n, *target_shape) floating-point targets.
            out: Output array of shape `taken_target(given.shape)` and the same dtype.
            drawn: Random seed and sample indices of the batch.
        """
        if self._boxes is None:
            self._move_targets(given, out, drawn)
            return
        shape = (len(out), *self.samples.space, self.samples.target_channels)
        whole = self._uncropped.get("targets", shape, out.dtype)
        self._move_targets(given, whole, drawn)
        self._resize(whole, out, drawn, nearest=True)  # classes and NaN must not be blended

    def _move_targets(self, given: Array, out: Array, drawn: Drawn) -> None:
        record = self._record(len(out), self.samples.target_channels)
        self.ops.augment_gather(given, out, drawn, record, 1.0, 0.0, -1.0)
        if self._target_vectors is not None:
            self.ops.augment_vectors(out, self._target_vectors, drawn, record, 0.0)
