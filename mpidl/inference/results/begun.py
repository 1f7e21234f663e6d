"""Reads how an interrupted prediction has divided its samples, so that the next job does too."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import partial_path, sharedfs
from mpidl.base.files.outages import ignoring_all_but_outages
from mpidl.comm.context import Context
from mpidl.data.storage import hdf5
from mpidl.errors import DataError
from mpidl.inference.results.output import ABOUT
from mpidl.inference.results.store import BOUNDS


class BegunJob(NamedTuple):
    """The chunks of an interrupted job. It keeps them even if a record has been corrected."""

    chunk: int
    bounds: NDArray[np.int64] | None
    has_variables: bool = False


def read_begun_job(final: Path, samples: int, context: Context) -> BegunJob | None:
    """Return the chunks of an interrupted job with this number of samples, or None. Collective."""
    path = partial_path(final)

    def read() -> tuple[int, list[int], bool]:
        damaged = DataError, OSError, KeyError, TypeError, ValueError, RecursionError
        if sharedfs.exists(path):
            # `PredictionFile` reports a damaged file.
            with ignoring_all_but_outages(*damaged), hdf5.open_file(path) as file:
                if BOUNDS not in file:
                    about = json.loads(file.attrs[ABOUT])
                    return max(int(about["chunk"]), 0), [], "variables" in about
                bounds = hdf5.trusted_dataset(file, BOUNDS, path)[: samples + 1].astype(np.int64)
                if [*bounds[:1], *bounds[-1:]] == [0, samples] and (np.diff(bounds) > 0).all():
                    return 0, bounds.tolist(), False
        return 0, [], False

    chunk, bounds, has_variables = context.on_root(
        read, f"reading {path}", tuple[int, list[int], bool]
    )
    if not (chunk or bounds):
        return None
    return BegunJob(chunk, np.array(bounds) if bounds else None, has_variables)
