"""Reads a few training samples for checks that compare a model with its PyTorch module."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from mpidl.data.loading.validate import check_values
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.modeling.inputs import Inputs
from mpidl.models.weights.module import find_converted
from mpidl.nn import Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.layers.skip_path import network_inputs
from mpidl.nn.verify.compare import count_samples
from mpidl.task import Task


def read_first_inputs(reader: Reader | Mixture, task: Task, model: Model) -> Any:
    """Return the dataset's first samples as normalized model inputs. Collective if reading is."""
    pieces = [(0, count_samples(len(reader), math.prod(task.input_shape)))]
    arrays = reader.read(pieces)
    check_values(reader, arrays, pieces, missing=task.missing_in(reader.manifest.fields))
    x = Inputs(task, model).features(arrays)
    if isinstance(x, FieldBatch):
        return FieldBatch({name: np.array(model.ops.to_host(a)) for name, a in x.arrays.items()})
    # A rollout appends the forcings of later steps, which are not inputs of the model.
    x = network_inputs(task.with_skip(model), x[..., : task.input_shape[-1]])
    return np.array(model.ops.to_host(x))


def verify_conversion(reader: Reader | Mixture, task: Task, model: Model) -> None:
    """Check that a model converted from a PyTorch module gives the module's outputs.

    Raises:
        ConfigError: They differ.
    """
    converted = find_converted(model)
    if converted is not None and converted.verify is not None:
        converted.verify(read_first_inputs(reader, task, model))
