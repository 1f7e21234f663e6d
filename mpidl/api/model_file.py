"""The public functions `save_model` and `load_model`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from mpidl import checkpoint as ckpt
from mpidl.api.rendering import python_errors
from mpidl.assembly.handbuilt.metadata import ModelDescriber, check_normalization
from mpidl.assembly.handbuilt.normalization import Normalization
from mpidl.assembly.replicas import (
    average_local_statistics,
    checksum_model,
    describe_differences,
)
from mpidl.backend import Ops
from mpidl.base.files.lock import taking_turns
from mpidl.base.files.outages import retrying
from mpidl.base.files.paths import expand_path
from mpidl.checkpoint.origin import JobOrigin
from mpidl.checkpoint.snapshot.run_arrays import describe_parameters
from mpidl.comm import launcher
from mpidl.comm.context import Context, single_rank, using_ranks
from mpidl.config import Config, DataConfig
from mpidl.errors import ConfigError, NumericsError
from mpidl.inference.loaded import Replicated, open_run
from mpidl.inference.trained_model import TrainedModel
from mpidl.nn import Layer, Loss, Model
from mpidl.storage import current_operation

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


def save_model(
    path: Path | str,
    model: Model,
    normalization: Normalization | None = None,
    *,
    loss: Loss | None = None,
    comm: MPITypes.Comm | Context | None = None,
) -> Path:
    """Save a model of mpidl's layers as a checkpoint, for `load_model` and all commands.

    Args:
        path: The file, "NAME.h5". An existing file is replaced atomically.
        model: The model, with its layers, dtype, parameters and running statistics.
        normalization: The fields that the model was trained on (default: "x" and "y", unscaled).
        loss: The loss for `mpidl evaluate`. `CrossEntropy` makes the model a classifier.
        comm: All ranks of this communicator call the function, and its rank 0 writes. Their models
            and normalizations must be equal. Without it, each process that calls the function
            writes its own model, one after another.

    Returns:
        The path of the file.

    Raises:
        CheckpointError: The file cannot be written.
        ConfigError: A layer cannot be described, the parameters are sharded, or replicas differ.
        NumericsError: A parameter is not finite.

    Example:
        >>> import mpidl
        >>> model = mpidl.nn.Model([mpidl.nn.Dense(1)], (2,), mpidl.create_ops("numpy"))
        >>> mpidl.save_model("linear.h5", model).name
        'linear.h5'
    """
    if not isinstance(model, Model):
        what = f"the second argument must be an mpidl.nn.Model, got a {type(model).__name__}"
        remedy = (
            "call save_model(path, model); for a PyTorch module, use mpidl.torch.save_model, or "
            "for a C export save_model(path, mpidl.nn.from_torch(module, shape))"
        )
        raise ConfigError(what, where="save_model", remedy=remedy)
    file = Path(expand_path(str(path), "path"))
    describer = ModelDescriber(model, loss, normalization)
    if comm is None:
        with taking_turns(file) if launcher.size() > 1 else nullcontext():
            _write(file, describer, single_rank())
    else:
        with using_ranks(comm) as context:
            average_local_statistics(model, context)
            _require_equal_replicas(file, describer, context)
            context.on_root(partial(_write, file, describer, context.alone()), f"saving {file}")
    return file


def _require_equal_replicas(file: Path, describer: ModelDescriber, context: Context) -> None:
    if context.size == 1:
        return
    checksums = checksum_model(describer.model, describer.normalization)
    if text := describe_differences(checksums, context):
        raise ConfigError(
            f"the replicas differ, so one file cannot hold them: {text}",
            file=file,
            remedy="build the model with comm=, give all ranks the same initial weights and "
            "normalization, and sum the gradients in each step; to save independent models, give "
            "each its own file and omit comm",
            agreed=True,
        )


def _write(file: Path, describer: ModelDescriber, context: Context) -> None:
    model = describer.model
    parameters = model.parameters
    check_normalization(describer.normalization, model)
    if file.suffix != ckpt.SUFFIX:
        raise ConfigError("the name must end in .h5", file=file, remedy="add this suffix")
    if parameters.values.size != parameters.length:
        what = "the parameters are sharded over the ranks"
        raise ConfigError(what, file=file, remedy="close the optimizer first, or use its save")
    if name := parameters.first_nonfinite(parameters.values):
        what = f"parameter {name} is not finite, so the model was not saved"
        raise NumericsError(
            what, file=file, remedy="normalize the data, or lower the learning rate"
        )
    config = Config(data=DataConfig(train="")).to_tree()
    origins = (JobOrigin.of((), model.ops, context),)
    meta = describer.complete(describe_parameters(parameters, config, 0, origins=origins), file)
    if meta.network is not None and meta.network.problem:
        raise ConfigError(
            f"the model cannot be described: {meta.network.problem}",
            file=file,
            remedy="compute only in layers whose arguments are numbers, strings, NumPy arrays, "
            "layers, or lists, tuples and dicts of them",
        )
    buffers: ckpt.Buffers = {"parameters": model.ops.to_host(parameters.values)}
    if parameters.state.size:
        buffers["state"] = model.ops.to_host(parameters.state)
    ckpt.save_file(file, meta, buffers, context)


def load_model(
    path: Path | str, backend: Ops | str = "auto", *, layers: Sequence[type[Layer]] = ()
) -> TrainedModel:
    """Load a model as a differentiable function of raw inputs. Not collective.

    Args:
        path: A file of `save_model`, a fleet checkpoint or its folder, or a run.
        backend: The result of `create_ops`, or the name of a backend.
        layers: The classes of custom layers, matched by name. Without them, the code that the
            file names must be allowed to run.

    Raises:
        CheckpointError: The file is missing or corrupt, or does not describe its model.
        ConfigError: The class of a layer is not available.

    Example:
        >>> import mpidl
        >>> model = mpidl.nn.Model([mpidl.nn.Affine(3.0)], (1,), mpidl.create_ops("numpy"))
        >>> triple = mpidl.load_model(mpidl.save_model("triple.h5", model))
        >>> triple([[2.0]]).tolist(), triple.gradient([[2.0]]).tolist()
        ([[6.0]], [[3.0]])
    """
    if isinstance(layers, type) or not all(isinstance(kind, type) for kind in layers):
        what = f"layers must be a list of classes, got {layers!r}"
        raise ConfigError(what, option="layers", remedy="write layers=[MyLayer]")
    with python_errors(single_rank=True):
        context = single_rank()
        file = ckpt.find(Path(expand_path(str(path), "path")))
        authorize = partial(current_operation().authorize_model, file, (file,))
        context.on_root(retrying(authorize), f"loading {file}")
        return TrainedModel(open_run(file, file, context, backend, Replicated(layers)))
