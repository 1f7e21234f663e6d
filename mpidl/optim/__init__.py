"""Optimizers over the flat buffer, gradient clipping, loss scaling, and learning-rate schedules."""

from mpidl.optim.adam import Adam, AdamW
from mpidl.optim.clipping import clip_by_global_norm, squared_norm
from mpidl.optim.lamb import LAMB
from mpidl.optim.lars import LARS
from mpidl.optim.lbfgs import LBFGS
from mpidl.optim.one_cycle import OneCycle
from mpidl.optim.optimizer import EMA, Optimizer, ParameterGroup, Parameters, mean_over_parts
from mpidl.optim.plateau import Plateau
from mpidl.optim.scaling import LossScaler
from mpidl.optim.schedules import LearningRate, Schedule
from mpidl.optim.sgd import SGD
from mpidl.optim.state import RunState, Stateful
from mpidl.registry import Registry

OPTIMIZERS: Registry[type[Optimizer]] = Registry(
    "optimizer",
    "optim.name",
    {
        "sgd": "mpidl.optim.sgd:SGD",
        "adam": "mpidl.optim.adam:Adam",
        "adamw": "mpidl.optim.adam:AdamW",
        "lars": "mpidl.optim.lars:LARS",
        "lamb": "mpidl.optim.lamb:LAMB",
        "lbfgs": "mpidl.optim.lbfgs:LBFGS",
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
