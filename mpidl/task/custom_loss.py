"""The task of a module with a custom loss, if none of its outputs predicts the label."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import numpy as np
from msgspec.structs import replace

from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError
from mpidl.options import Section
from mpidl.task.base import Task, TaskData
from mpidl.task.classification import check_classes, is_real
from mpidl.task.regression import Regression
from mpidl.task.spec import FieldSpec, Shape, TargetSpec, join_shapes
from mpidl.task.transforms import InputTransforms


class CustomLossTask(Task):
    """A custom loss relates any outputs to the stored labels, and is the only metric.

    One label of classes stays int64. Other labels become floats, joined along their channels.
    Without a label, the targets are the model's inputs, as for an autoencoder.
    """

    losses = ()
    leaves_out = True
    divisible = False

    @classmethod
    def describe_targets(cls, options: Section, data: TaskData) -> TargetSpec:
        specs = tuple(FieldSpec.of(name, field) for name, field in data.labels.items())
        if not specs:
            if len(data.features) > 1:
                raise ConfigError(
                    "without a label, the loss gets the model's input as its targets, but there "
                    f"are several: {', '.join(data.features)}",
                    setting="data.label",
                    remedy="name the targets in data.label, or give the module a training_step",
                )
            return TargetSpec()
        first, *others = data.labels.values()
        if first.classes and not (others or is_real(first)):
            return TargetSpec(specs, first.classes, first.class_names)
        shapes = [field.shape for field in specs]
        return TargetSpec(specs, shape=join_shapes(shapes, data.layout if others else "series"))

    def check_targets(self, manifest: Manifest, where: str) -> None:
        target = self.spec.target
        for expected in target.fields:
            if target.classes:
                check_classes(target, manifest.fields.get(expected.name), where)
            else:
                expected.check(manifest, where)

    def with_transforms(self, transforms: InputTransforms) -> Task:
        task = super().with_transforms(transforms)
        return task._copy_with_input_spec(replace(task.spec, target=self.spec.target))

    @cached_property
    def _regression(self) -> Regression:
        return Regression(Regression.Options(normalize=False), self.spec)

    @property
    def output_sizes(self) -> Sequence[int]:
        target = self.spec.target
        if not target.fields:
            return [(self.input_shape or (1,))[-1]]
        return [target.classes or self._regression.channels]

    def fits(self, output_shape: Shape) -> bool:
        return True

    def targets(self, arrays: Arrays) -> np.ndarray:
        target = self.spec.target
        if target.classes:
            (field,) = target.fields
            return np.array(field.to_model(arrays[field.name]), np.int64)
        if target.fields:
            return self._regression.targets(arrays)
        (inputs,), (field,) = self.features(arrays), self.input_fields
        inputs = inputs.reshape(len(inputs), *self.input_shape)
        return np.asarray((inputs - np.array(field.mean)) / np.array(field.std), self.dtype)

    def predictions(self, outputs: np.ndarray) -> dict[str, np.ndarray]:
        return self._list_other_outputs(outputs)

    @property
    def joined_shape(self) -> Shape:
        """The shape of a sample's only output, or of all its outputs flattened and joined."""
        assert self.spec.packed is not None
        structure = self.spec.packed.structure
        return (structure.width,) if len(structure.shapes) > 1 else structure.shapes[0]
