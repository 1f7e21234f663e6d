"""Compares a module that `model.kernels` has converted with the original module."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from mpidl.adapter.convert.weights import WeightOrigin
from mpidl.check.compare import Reference
from mpidl.check.steps import RecordedStep, StepInput, Tensors
from mpidl.nn.frozen import OF_LOSS


def to_module_layout(step: RecordedStep, origins: Mapping[str, WeightOrigin]) -> RecordedStep:
    """Rename and reshape the tensors of a recorded step to match the original PyTorch module."""

    def convert(tensors: Tensors) -> Tensors:
        of_loss = {name: values for name, values in tensors.items() if name.startswith(OF_LOSS)}
        return of_loss | {
            module_name: part
            for name, values in tensors.items()
            if name in origins
            for module_name, part in origins[name].to_module(values).items()
        }

    start = replace(step.input, parameters=convert(step.input.parameters))
    tensors = map(convert, (step.gradients, step.parameters, step.buffers, step.averages))
    return RecordedStep(start, step.loss, *tensors)


class SelectedBuffers:
    """Wraps a `Reference` to omit buffers that converted layers lack, such as batch counters."""

    def __init__(self, reference: Reference, names: Sequence[str]) -> None:
        self._reference = reference
        self._names = names

    def replay(self, inputs: Sequence[StepInput]) -> list[RecordedStep]:
        """Repeat the recorded steps, and keep only the selected buffers in the results."""
        return [
            replace(step, buffers={n: v for n, v in step.buffers.items() if n in self._names})
            for step in self._reference.replay(inputs)
        ]
