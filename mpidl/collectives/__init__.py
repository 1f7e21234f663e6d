"""The ring all-reduce and the other collectives, each a schedule of communication rounds.

The same schedule can be executed over MPI, simulated in one process, or used to predict the run
time for any number of ranks.

Concepts and the modules that own them:

* Large messages in pieces: `transfer.py`.
* Strided arrays and tensors as flat buffers: `buffers.py`.
"""

from mpidl.collectives.api import (
    Window,
    all_gather,
    all_reduce,
    all_to_all,
    barrier,
    broadcast,
    gather,
    recv,
    reduce,
    reduce_scatter,
    run_rounds,
    scatter,
    send,
)
from mpidl.collectives.batch import all_gather_batch as all_gather_batch
from mpidl.collectives.group import Group, get_group
from mpidl.collectives.rows import all_gather_rows as all_gather_rows
from mpidl.collectives.schedule import Exchange

__all__ = [
    "Exchange",
    "Group",
    "Window",
    "all_gather",
    "all_reduce",
    "all_to_all",
    "barrier",
    "broadcast",
    "gather",
    "get_group",
    "recv",
    "reduce",
    "reduce_scatter",
    "run_rounds",
    "scatter",
    "send",
]
