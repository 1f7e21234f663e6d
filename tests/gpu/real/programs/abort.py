"""Require that an abort ends an all-reduce whose peer never comes, eagerly and in a graph."""

import threading
import time

import cupy
import numpy as np

import mpidl
from mpidl.backend.cuda.graphs import Graphs
from mpidl.comm.device import nccl

job = mpidl.init()
mpidl.create_ops("gpu")
array = cupy.asarray(np.ones(1 << 16, "f4"))


def abort(*, in_graph):
    communicator = nccl._connect(job.comm)
    assert not isinstance(communicator, str), communicator
    work = [lambda: communicator.all_reduce(array, "max")]
    if in_graph:
        work[0] = Graphs().capture(work[0])
        communicator.captured(work.clear)
    work[0]()
    cupy.cuda.get_current_stream().synchronize()
    job.comm.Barrier()
    if job.rank == 0:
        work[0]()
    event = cupy.cuda.get_current_stream().record()
    time.sleep(0.5)
    assert job.rank or not event.done
    job.comm.Barrier()
    thread = threading.Thread(target=communicator.Revoke, daemon=True)  # as the watchdog does
    thread.start()
    thread.join(20)
    assert not thread.is_alive(), "the abort has not returned"
    event.synchronize()
    job.comm.Barrier()


abort(in_graph=False)
abort(in_graph=True)
