"""Loads a trained model."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import build_for_data, build_loss, refuse_other_parameters
from mpidl.assembly.custom.build import build_step_model
from mpidl.assembly.inputs import Inputs
from mpidl.assembly.python_state import load_python_state, python_state_of
from mpidl.backend import Ops
from mpidl.checkpoint.file.format import compute_digest
from mpidl.checkpoint.settings import read_stored_config
from mpidl.collectives.backend import create_ops_together
from mpidl.comm.context import Context, init
from mpidl.data.admission import Admission
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import OPEN
from mpidl.errors import ConfigError
from mpidl.generation.engine import MakeDecoder
from mpidl.inference.quantization import quantized
from mpidl.models.custom import as_stored
from mpidl.nn import Forward, Loss, Model
from mpidl.optim import RunState
from mpidl.own.code import is_code
from mpidl.storage import current_operation
from mpidl.task import InputSpec, Task, regrid
from mpidl.task.spec import CUSTOM


class Predictor:
    """A trained model with its input normalization, on every rank. Collective.

    Args:
        path: A checkpoint file, a quantized model, or the output folder of a run (its best
            checkpoint, else the latest).
        context: The ranks; None: all of the job.
        backend: Where to compute: "auto", "numpy" or "cupy".
        ema: Use the moving average of the weights if the run has kept it (`optim.ema`).

    Attributes:
        inputs: Turns samples into inputs of the model.
        own_inputs: The same; only where ranks divide samples it takes the parts of this rank.
        scoring_ops: Where whole outputs are compared with targets.
        make_decoder: What writes texts with the model, see `mpidl.generation.Engine`; None: this
            rank alone.

    Raises:
        CheckpointError: There is no such checkpoint, or it is damaged.
        SecurityError: It has to be signed by somebody trusted, and is not.
    """

    make_decoder: MakeDecoder | None = None
    _saved_state: RunState | None = None

    def __init__(
        self,
        path: Path | str,
        context: Context | None = None,
        *,
        backend: str = "auto",
        ema: bool = True,
    ) -> None:
        context = context or init()

        def find() -> ckpt.Checkpoint:
            file = ckpt.find(Path(path))
            current_operation().admit_model(file)
            with Admission.of_site().file(file):
                return ckpt.read_checkpoint(file, inference=True, ema=ema)

        saved = ckpt.load_for(context, find, f"loading {path}")
        self.ops: Ops = create_ops_together(backend, context)
        with context.fail_together(f"building the model of {saved.path}"):
            self.config = read_stored_config(saved.meta, saved.path)
            self.spec = read_trained_spec(saved.meta, saved.path)
            self.task: Task = self.config.task.create(self.spec)
            self.scoring_ops = self.ops
            with as_stored(saved.meta.parameters):
                self.model: Model = self._build_model()
            self.inputs = self.own_inputs = Inputs(self.task, self.model)
            self.through: Forward = self.task.through_samples(self.model)
            quantized.load(saved, self.model)
        self.path, self.meta = saved.path, saved.meta
        self._saved_state = saved.state if is_code(self.config.loss.name) else None

    def build_loss(self, ops: Ops) -> Loss:
        """Return the loss of the run, with the state that it had in the checkpoint."""
        return build_loss(self.config.loss, self.task, ops, self._saved_state)

    @property
    def is_custom(self) -> bool:
        """Whether the model is a module with a custom step, see `mpidl.inference.custom`."""
        return self.spec.task == CUSTOM

    def _build_model(self) -> Model:
        config = self.config
        if self.is_custom:
            return build_step_model(config.model, self.ops, config.train.precision)
        return build_for_data(config.model, self.task, self.ops)

    def reject_custom(self, action: str) -> None:
        """Reject an action that needs fixed input and output arrays, if the step is custom.

        Raises:
            ConfigError: The model has a custom step.
        """
        if self.is_custom:
            raise ConfigError(
                f"cannot {action} a module with training_step: its inputs have no fixed form",
                file=self.path,
                remedy="use 'mpidl predict', or take the module with mpidl.load(RUN).module, or "
                "its weights with 'mpidl export RUN weights.safetensors'",
            )

    def follow(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Take samples with fields of another size, if the model is the same for them.

        Args:
            shapes: Shape of each field of some data.

        Raises:
            ShapeError: The model depends on the size of its samples.
        """
        task = regrid(self.task, shapes)
        if task is self.task or self.meta.quantized is not None:
            return
        with as_stored(self.meta.parameters):
            model, held = build_for_data(self.config.model, task, self.ops), self.model.parameters
        refuse_other_parameters(self.model, model)
        model.parameters.values[...], model.parameters.state[...] = held.values, held.state
        model.parameters.untouched = False
        load_python_state(model, python_state_of(self.model))
        self.task, self.spec, self.model = task, task.spec, model
        self.inputs = self.own_inputs = Inputs(task, model)
        self.through = task.through_samples(model)

    @cached_property
    def digest(self) -> str:
        """Tells the parameters, and how products are computed with them, from others."""
        held = (self.model.parameters.values, self.model.parameters.state)
        how = msgspec.json.encode(self.meta.quantized)
        parts = [compute_digest(np.asarray(self.ops.to_host(array))) for array in held]
        return "".join([*parts, hashlib.sha256(how).hexdigest()])

    @property
    def trained_by_0_2(self) -> bool:
        """Whether mpidl 0.2.0 started the run, even if a later release resumed or quantized it."""
        origins = self.meta.origins  # 0.1.0 recorded none, and 0.2.0 reported itself as "0.1.0"
        return bool(origins) and origins[0].environment.get("mpidl") == "0.1.0"

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the outputs for a sample."""
        return self.through.output_shape

    def outputs(
        self, arrays: Arrays, out: NDArray[np.float32] | None = None
    ) -> NDArray[np.float32]:
        """What the model gives, before the task turns it into predictions.

        Args:
            arrays: The input fields of samples as in the data set, (n, *field shape).
            out: Takes the result; None: a new array.

        Returns:
            (n, *shape).
        """
        self.reject_custom("pass arrays to")
        found = self.ops.to_host(self.through.forward(self.inputs.features(arrays))[0])
        if out is None:
            return np.array(found, self.task.dtype)  # the next pass reuses the memory
        out[...] = found
        return out

    def activations(self, arrays: Arrays, layer: str) -> NDArray[np.float32]:
        """The output of a layer.

        Args:
            arrays: As of `outputs`.

        Returns:
            (n, ...).
        """
        found = self.model.forward(self.inputs.features(arrays), until=layer)[0]
        return np.array(self.ops.to_host(found), self.task.dtype)

    def predict(self, arrays: Arrays) -> dict[str, NDArray[Any]]:
        """Predictions of the task, such as "label" and "probability", or "value".

        Args:
            arrays: As of `outputs`.

        Returns:
            Arrays (n, ...) by name.
        """
        return self.task.predictions(self.outputs(arrays))


def read_trained_spec(meta: ckpt.Meta, path: Path) -> InputSpec:
    """Return the inputs of a checkpoint, with an empty plan if `mpidl index` of 0.3.0 stored none.

    A missing plan otherwise makes readers ignore `valid_range`, for which such a model has learned
    to take the mean. Checkpoints of earlier releases do not have the key "plan" at all.
    """
    spec = ckpt.read_input_spec(meta, str(path))
    if spec.plan is None and spec.missing and "plan" in meta.inputs:
        return msgspec.structs.replace(spec, plan=OPEN)
    return spec
