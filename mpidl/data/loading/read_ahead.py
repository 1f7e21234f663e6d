"""Reads the next batch of an evaluation while the model runs on the current batch."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator
from functools import partial
from itertools import starmap
from threading import Event

from mpidl.base.files.threads import OptionalThread
from mpidl.comm.context import Context
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import Ranges
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.data.storage.staged_copy import cancel_waits_on


def count_read_threads(context: Context | None) -> int:
    """Return the number of cores with which a rank may read.

    It can exceed the compute threads, because launchers set OMP_NUM_THREADS=1 for ranks with a GPU.
    """
    if context is None:
        return len(os.sched_getaffinity(0))
    return max(context.threads, context.cores.used if isinstance(context, Context) else 1)


def read_ahead(
    reader: Reader | Mixture, read: Callable[[int, int], Arrays], pieces: Ranges
) -> Generator[Arrays]:
    """Yield `read(start, stop)` for each range, which a thread computes one range in advance.

    The calling thread reads if `reader` calls MPI, or runs the code of a custom dataset.
    """
    if len(pieces) < 2 or not reader.manifest.shards or reader.uses_mpi:
        yield from starmap(read, pieces)
        return
    ended = Event()
    pool = OptionalThread("mpidl-prefetch", partial(cancel_waits_on, ended))
    try:
        current = pool.submit(read, *pieces[0])
        for piece in pieces[1:]:
            following = pool.submit(read, *piece)
            yield current.result()
            current = following
        last = current.result()
    finally:
        ended.set()
        # Without waiting: the garbage collector may close this generator in the reading thread.
        pool.shutdown(wait=False, cancel_futures=True)
    yield last
