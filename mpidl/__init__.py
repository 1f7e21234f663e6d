"""mpidl: distributed deep learning on HPC clusters over MPI.

The core, in the order of a program. For details, call `help(mpidl.data.ShardWriter)` and so on, or
read docs/reference/api/core.md:

    init(comm)                      join the ranks of an mpi4py program
    data.ShardWriter(folder)        write each rank's samples to HDF5 shards
    data.Reader, data.Loader        read them in batches
    create_ops()                    choose the kernels: CuPy on a GPU, otherwise NumPy and C
    nn.Model(layers, shape, ops)    run the forward and backward passes
    collectives.all_reduce(array)   sum the gradients, with the ring or another algorithm
    optim.Adam(parameters, ops)     update the weights
    fleet                           or train with Hogwild!, gossip or a parameter server
    save_model, load_model          keep the model in a file, and differentiate it

Without a loop of your own, `fit(x, y)` trains on arrays or files, and `load(path)` opens its run.

The source code, in the order of a job (docs/architecture.md has a tour):

    cluster/                    submits a batch script, and requeues the job at its time limit
    data/storage/reader.py      reads a rank's samples from HDF5 shards, with POSIX or MPI-IO
    train/loop.py               takes the steps, and evaluates and saves between them
    train/step/passes.py        runs the forward and backward passes
    backend/                    calls the CuPy, C or NumPy kernels
    sync/                       combines the ranks' work: all-reduce, Hogwild!, gossip, servers
    collectives/ring.py         the ring all-reduce
    checkpoint/                 saves and restores a run
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from mpidl.base.installed import reduce_path_lookups as _reduce_path_lookups

if TYPE_CHECKING:  # the same names as in _PUBLIC, for type checkers and editors
    from mpidl import collectives as collectives
    from mpidl import data as data
    from mpidl import distributed as distributed
    from mpidl import errors as errors
    from mpidl import fleet as fleet
    from mpidl import nn as nn
    from mpidl import optim as optim
    from mpidl import step as step
    from mpidl.api.model_file import load_model as load_model
    from mpidl.api.model_file import save_model as save_model
    from mpidl.api.run import Run as Run
    from mpidl.api.run import fit as fit
    from mpidl.api.run import load as load
    from mpidl.assembly.handbuilt.normalization import Normalization as Normalization
    from mpidl.backend import create_ops as create_ops
    from mpidl.checkpoint import best_interval as best_interval
    from mpidl.comm.context import Context as Context
    from mpidl.comm.context import init as init
    from mpidl.config import Config as Config
    from mpidl.config import load_config as load_config
    from mpidl.data import Reader as Reader
    from mpidl.errors import MpidlError as MpidlError
    from mpidl.inference.export.graph import parameter_array as parameter_array
    from mpidl.inference.export.layers import ONNX_CONVERTERS as ONNX_CONVERTERS
    from mpidl.inference.export.onnx_file import build_onnx as build_onnx
    from mpidl.inference.export.onnx_file import describe_onnx as describe_onnx
    from mpidl.inference.predict import Predictor as Predictor
    from mpidl.inference.trained_model import TrainedModel as TrainedModel
    from mpidl.launch import log_metrics as log_metrics
    from mpidl.parallel.pipeline.schedule import PIPELINE_SCHEDULES as PIPELINE_SCHEDULES
    from mpidl.parallel.pipeline.simulate import simulate_pipeline as simulate_pipeline
    from mpidl.parallel.ranks import Division as Division
    from mpidl.parallel.ranks import ModelParallel as ModelParallel
    from mpidl.parallel.section import ParallelConfig as ParallelConfig
    from mpidl.serving.client.following import InferenceClient as InferenceClient
    from mpidl.train.step.divided import DividedStep as DividedStep
    from mpidl.train.step.divided import ModelParallelStep as ModelParallelStep
    from mpidl.train.step.engine import StepBatch as StepBatch
    from mpidl.train.step.engine import StepOptions as StepOptions
    from mpidl.train.step.engine import TrainingStep as TrainingStep
    from mpidl.train.trainer import Trainer as Trainer

__version__ = "0.16.0"

# Public names, imported when they are first used: `import mpidl` is quick and starts no MPI.
# Name -> the module that has it; "": it is a module of mpidl itself
_PUBLIC = {
    "Config": "mpidl.config",
    "Context": "mpidl.comm.context",
    "DividedStep": "mpidl.train.step.divided",
    "Division": "mpidl.parallel.ranks",
    "InferenceClient": "mpidl.serving.client.following",
    "ModelParallel": "mpidl.parallel.ranks",
    "ModelParallelStep": "mpidl.train.step.divided",
    "MpidlError": "mpidl.errors",
    "Normalization": "mpidl.assembly.handbuilt.normalization",
    "ONNX_CONVERTERS": "mpidl.inference.export.layers",
    "PIPELINE_SCHEDULES": "mpidl.parallel.pipeline.schedule",
    "ParallelConfig": "mpidl.parallel.section",
    "Predictor": "mpidl.inference.predict",
    "Reader": "mpidl.data",
    "Run": "mpidl.api.run",
    "StepBatch": "mpidl.train.step.engine",
    "StepOptions": "mpidl.train.step.engine",
    "TrainedModel": "mpidl.inference.trained_model",
    "Trainer": "mpidl.train.trainer",
    "TrainingStep": "mpidl.train.step.engine",
    "best_interval": "mpidl.checkpoint",
    "build_onnx": "mpidl.inference.export.onnx_file",
    "collectives": "",
    "create_ops": "mpidl.backend",
    "data": "",
    "describe_onnx": "mpidl.inference.export.onnx_file",
    "distributed": "",
    "errors": "",
    "fit": "mpidl.api.run",
    "fleet": "",
    "init": "mpidl.comm.context",
    "load": "mpidl.api.run",
    "load_config": "mpidl.config",
    "load_model": "mpidl.api.model_file",
    "log_metrics": "mpidl.launch",
    "nn": "",
    "optim": "",
    "parameter_array": "mpidl.inference.export.graph",
    "save_model": "mpidl.api.model_file",
    "simulate_pipeline": "mpidl.parallel.pipeline.simulate",
    "step": "",
}
# The manual shows these subpackages as attributes too.
_PACKAGES = ("compression", "config", "generation", "models", "storage", "sync", "task")


def __getattr__(name: str) -> Any:
    """Import a public name (PEP 562)."""
    if name not in _PUBLIC and name not in _PACKAGES:
        raise AttributeError(f"module 'mpidl' has no attribute {name!r}")
    module = _PUBLIC.get(name)
    value = getattr(import_module(module), name) if module else import_module(f"mpidl.{name}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_PUBLIC} - {"TYPE_CHECKING", "Any", "import_module", "os", "sys"})


class _FirstFinder:
    """Import hook that runs before the standard finders."""

    @staticmethod
    def find_spec(name: str, path: Any = None, target: Any = None) -> Any:
        if name == "h5py":  # MPI must be loaded first; see `mpidl.comm.mpi`
            from mpidl.comm.mpi import preload

            preload()
        return None


class _FallbackFinder:
    """Import hook that finds the compiled kernels."""

    @staticmethod
    def find_spec(name: str, path: Any = None, target: Any = None) -> Any:
        if name != "mpidl._kernels":
            return None
        from mpidl.base.installed import find_kernels

        return find_kernels()


sys.meta_path.insert(0, _FirstFinder)  # type: ignore[arg-type]
sys.meta_path.append(_FallbackFinder)  # type: ignore[arg-type]
_reduce_path_lookups()
if _compat := os.environ.get("MPIDL_COMPAT"):
    from mpidl.migrations.compat_variable import exit_if_restoring as _exit_if_restoring

    _exit_if_restoring(_compat)
