"""Optimizers over the flat buffer, gradient clipping, loss scaling, and learning-rate schedules."""

from mpidl.base.registry import Registry
from mpidl.optim.algorithms import LAMB, LARS, LBFGS, SGD, Adam, AdamW
from mpidl.optim.gradients import LossScaler, clip_by_global_norm, squared_norm
from mpidl.optim.optimizer import (
    EMA,
    Optimizer,
    ParameterGroup,
    Parameters,
    RunState,
    Stateful,
    mean_over_parts,
)
from mpidl.optim.schedules import LearningRate, OneCycle, Plateau, Schedule
from mpidl.optim.sparse import Adagrad as Adagrad
from mpidl.optim.sparse import SparseAdam as SparseAdam

OPTIMIZERS: Registry[type[Optimizer]] = Registry(
    "optimizer",
    "optim.name",
    {
        "sgd": "mpidl.optim.algorithms:SGD",
        "adam": "mpidl.optim.algorithms:Adam",
        "adamw": "mpidl.optim.algorithms:AdamW",
        "lars": "mpidl.optim.algorithms:LARS",
        "lamb": "mpidl.optim.algorithms:LAMB",
        "lbfgs": "mpidl.optim.algorithms:LBFGS",
        "adagrad": "mpidl.optim.sparse:Adagrad",
        "sparse_adam": "mpidl.optim.sparse:SparseAdam",
    },
)

__all__ = [
    "EMA",
    "LAMB",
    "LARS",
    "LBFGS",
    "OPTIMIZERS",
    "SGD",
    "Adam",
    "AdamW",
    "LearningRate",
    "LossScaler",
    "OneCycle",
    "Optimizer",
    "ParameterGroup",
    "Parameters",
    "Plateau",
    "RunState",
    "Schedule",
    "Stateful",
    "clip_by_global_norm",
    "mean_over_parts",
    "squared_norm",
]
