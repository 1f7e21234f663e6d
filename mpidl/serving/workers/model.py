"""A model as a rank serves it: flat inputs in, flat outputs out."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.errors import DataError
from mpidl.generation.eos import model_eos_tokens
from mpidl.inference.outputs import Columns, Passed, choose_outputs, compute
from mpidl.inference.predict import Predictor
from mpidl.nn.layers.embedding import Embedding
from mpidl.parallel.layers.vocabulary import DividedVocabulary
from mpidl.serving.protocol.messages import Load, Loaded
from mpidl.serving.protocol.tensors import NAMES, TensorSpec
from mpidl.serving.workers.texts import open_texts
from mpidl.task import FieldSpec


def alone(context: Context) -> Context:
    """A context of this rank only, for what is collective otherwise: ranks open models one by one.

    Cores and threads stay those of the job.
    """
    return replace(context, comm=mpi.load().COMM_SELF, rank=0, size=1, node=0, nodes=1)


def _outlier_scale(field: FieldSpec) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and deviation by which inputs count as outliers; integers never do."""
    return field.mean, (2.0**64,) if field.is_integer else field.std


class ServedModel:
    """An opened model.

    Attributes:
        about: Its inputs and outputs.
        texts: What it writes, if it is a model of texts.

    Raises:
        MpidlError: The run cannot be opened, or has no such outputs.
    """

    def __init__(self, load: Load, predictor: Predictor) -> None:
        predictor.reject_custom("serve")
        self.predictor = predictor
        self.outputs = choose_outputs(load.outputs, predictor)
        ids = predictor.inputs.ids
        datatypes = {"int64": "INT64", "bool": "BOOL"}
        inputs = tuple(
            TensorSpec(
                f.name, "INT64" if ids else datatypes.get(f.dtype, "FP32"), f.shape, f.missing
            )
            for f in predictor.spec.features
        )
        walk = () if predictor.spec.apart else predictor.model.walk()
        zeros = {spec.name: np.zeros((1, *spec.shape), spec.dtype) for spec in inputs}
        columns = self._columns(zeros)
        values = predictor.model.parameters.values
        self.texts = open_texts(predictor, load.cache_tokens, load.cache)
        vocabulary = next(
            (layer.rows for layer in walk if isinstance(layer, (Embedding, DividedVocabulary))), 0
        )
        self.about = Loaded(
            inputs,
            tuple(
                TensorSpec(name, NAMES[array.dtype], array.shape[1:])
                for name, array in columns.items()
            ),
            predictor.digest,
            str(predictor.path),
            predictor.spec.task,
            vocabulary,
            tuple(predictor.spec.target.class_names or ()),
            int(values.nbytes),
            0 if self.texts is None else self.texts.context,
            () if ids else tuple(map(_outlier_scale, predictor.spec.features)),
            msgspec.json.encode(predictor.spec).decode(),
            model_eos_tokens(predictor.config.model),
        )
        self._columns(  # memory of the largest batch is there before the first request
            {n: np.zeros((load.max_batch_size, *a.shape[1:]), a.dtype) for n, a in zeros.items()}
        )

    def _columns(self, arrays: dict[str, NDArray[Any]]) -> Columns:
        return compute(self.outputs, Passed(self.predictor, arrays))

    def run(self, inputs: Sequence[NDArray[Any]]) -> tuple[list[NDArray[Any]], int]:
        """The outputs of a batch, and the nanoseconds of computing.

        Args:
            inputs: (rows, ...) for each of `about.inputs`.

        Raises:
            DataError: An output is not finite, or does not have the shape in `about`.
        """
        start = time.perf_counter_ns()
        names = [spec.name for spec in self.about.inputs]
        passed = Passed(self.predictor, dict(zip(names, inputs, strict=True)))
        with np.errstate(all="ignore"):  # reported below
            columns = compute(self.outputs, passed)
        arrays = []
        for spec in self.about.outputs:
            array = np.asarray(columns[spec.name], spec.dtype)
            if array.shape[1:] != spec.shape:
                raise DataError(
                    f"the output {spec.name!r} has the shape {array.shape}", column=spec.name
                )
            if array.dtype.kind == "f":
                _check_finite(spec.name, array)
            arrays.append(array)
        if any(array.dtype.kind != "f" for array in arrays):
            # The argmax of NaN looks like a valid class. A masked class may be -infinity.
            _check_finite("raw", passed.outputs.reshape(len(inputs[0]), -1).max(axis=1))
        return arrays, time.perf_counter_ns() - start


def _check_finite(name: str, array: NDArray[Any]) -> None:
    """Reject NaN and infinity, which JSON cannot represent and clients take for predictions."""
    finite = np.isfinite(array)
    if not finite.all():
        sample = int(finite.reshape(len(array), -1).all(axis=1).argmin())
        raise DataError(
            f"the model's output {name!r} is not finite for sample {sample} of the request",
            remedy="check the scale and units of the inputs, and that training did not diverge",
            column=name,
        )
