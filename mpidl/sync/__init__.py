"""Data-parallel strategies: all-reduce, ZeRO, local SGD, Hogwild!, parameter servers, gossip.

Concepts and the modules that own them:

* The order of gradient buckets, in runs and loops: `synchronous/buckets.py`.
* Background communication of asynchronous strategies: `asynchronous/progress.py`.
* A GPU's parameters in host memory, for asynchronous strategies: `asynchronous/mirror.py`.
"""

from typing import TYPE_CHECKING

from mpidl.base.registry import Registry, export_lazily
from mpidl.sync.asynchronous.strategy import AsynchronousStrategy, mean_and_largest
from mpidl.sync.strategy import RunInfo, StepScalars, Strategy
from mpidl.sync.synchronous.strategy import SynchronousStrategy

if TYPE_CHECKING:
    from mpidl.sync.asynchronous.gossip import AsyncGossip
    from mpidl.sync.asynchronous.hogwild import Hogwild
    from mpidl.sync.asynchronous.parameter_server import OneSidedParameterServer, ParameterServer
    from mpidl.sync.synchronous.allreduce import AllReduce
    from mpidl.sync.synchronous.averaging import ParameterAveraging
    from mpidl.sync.synchronous.gossip import Gossip
    from mpidl.sync.synchronous.local_sgd import LocalSGD
    from mpidl.sync.synchronous.robust import Robust
    from mpidl.sync.synchronous.zero import Zero
    from mpidl.sync.topology import Graph

AnyStrategy = SynchronousStrategy | AsynchronousStrategy
STRATEGIES: Registry[type[Strategy]] = Registry(
    "strategy",
    "sync.strategy",
    {
        "allreduce": "mpidl.sync.synchronous.allreduce:AllReduce",
        "zero": "mpidl.sync.synchronous.zero:Zero",
        "robust": "mpidl.sync.synchronous.robust:Robust",
        "local_sgd": "mpidl.sync.synchronous.local_sgd:LocalSGD",
        "gossip": "mpidl.sync.synchronous.gossip:Gossip",
        "async_gossip": "mpidl.sync.asynchronous.gossip:AsyncGossip",
        "hogwild": "mpidl.sync.asynchronous.hogwild:Hogwild",
        "parameter_server": "mpidl.sync.asynchronous.parameter_server:ParameterServer",
        "one_sided_server": "mpidl.sync.asynchronous.parameter_server:OneSidedParameterServer",
    },
)

__all__ = [
    "STRATEGIES",
    "AllReduce",
    "AnyStrategy",
    "AsyncGossip",
    "AsynchronousStrategy",
    "Gossip",
    "Graph",
    "Hogwild",
    "LocalSGD",
    "OneSidedParameterServer",
    "ParameterAveraging",
    "ParameterServer",
    "Robust",
    "RunInfo",
    "StepScalars",
    "Strategy",
    "SynchronousStrategy",
    "Zero",
    "mean_and_largest",
]

export_lazily(
    __name__,
    "mpidl.sync.asynchronous.gossip:AsyncGossip",
    "mpidl.sync.asynchronous.hogwild:Hogwild",
    "mpidl.sync.asynchronous.parameter_server:OneSidedParameterServer ParameterServer",
    "mpidl.sync.synchronous.allreduce:AllReduce",
    "mpidl.sync.synchronous.averaging:ParameterAveraging",
    "mpidl.sync.synchronous.gossip:Gossip",
    "mpidl.sync.synchronous.local_sgd:LocalSGD",
    "mpidl.sync.synchronous.robust:Robust",
    "mpidl.sync.synchronous.zero:Zero",
    "mpidl.sync.topology:Graph",
)
