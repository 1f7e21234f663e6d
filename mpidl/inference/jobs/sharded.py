"""Prediction of a whole data set by all ranks: each takes chunks of samples as it gets free.

Nothing is gathered: what a rank has computed, it writes into the one file (`PredictionFile`).
Batches are cut at the same samples whoever computes them, so that the file is the same for any
number of ranks, and after an interruption.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

import mpidl
from mpidl.assembly.evaluate import pass_size
from mpidl.collectives.api import Window
from mpidl.comm.context import Context
from mpidl.comm.protected import is_protected
from mpidl.comm.signals import StopRequest
from mpidl.data.schema.field import Arrays
from mpidl.errors import ConfigError
from mpidl.inference.inputs.datasets import DatasetSamples
from mpidl.inference.inputs.samples import SampleSource
from mpidl.inference.outputs import Columns, Output, Passed, compute
from mpidl.inference.predict import Predictor
from mpidl.inference.results.sealed_store import SealedStore
from mpidl.inference.results.store import Notes, PredictionFile, PredictionLayout
from mpidl.nn import Loss
from mpidl.task import Evaluation

OVER = 1 << 40  # no number of a chunk


class ChunkCounter:
    """Hands out numbers, each to one rank; can be opened again. Collective.

    The next numbers go to whoever asks; ranks whose messages are encrypted cannot share a counter,
    and take turns, one number each.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._count = self._next = 0
        self._turns = is_protected(context.comm)
        fixed = context.size == 1 or self._turns
        self._window = None if fixed else Window(context.comm, int(context.is_root), np.int64)

    def open(self, count: int) -> None:
        """Hand out the numbers below `count`. Collective."""
        self._count, self._next = count, self._context.rank if self._turns else 0
        if self._window is not None:
            self._context.barrier()
            if self._context.is_root:
                self._window.reset(0)
            self._context.barrier()

    def take(self, most: int = 1) -> range:
        """The next numbers; none: there are no more.

        Args:
            most: At most so many; fewer towards the end, as far as this rank knows it.
        """
        if self._turns:
            number, self._next = self._next, self._next + self._context.size
            return range(min(number, self._count), min(number + 1, self._count))
        count = how_many(self._count - self._next, self._context.size, most)
        number = self._next
        if self._window is not None:
            number = self._window.fetch_and_add(0, increment=count)
        self._next = number + count
        return range(min(number, self._count), min(number + count, self._count))

    def stop(self) -> None:
        """Hand out no more, to any rank."""
        if self._window is None:
            self._next = OVER
        else:
            self._window.fetch_and_add(0, increment=OVER)


def how_many(left: int, ranks: int, most: int) -> int:
    """How many numbers a rank takes at once: half of its share of what is left.

    Args:
        left: Numbers that nobody has taken.
        ranks: That take some.
        most: At most so many.
    """
    return max(1, min(most, left // (2 * ranks)))


def join_neighbors(numbers: range, chunks: NDArray[np.int64]) -> Iterator[range]:
    """The numbers, cut where their chunks do not follow each other.

    Args:
        numbers: Numbers of chunks.
        chunks: All of them by number, ascending.
    """
    start = numbers.start
    for number in numbers:
        if number + 1 == numbers.stop or chunks[number + 1] != chunks[number] + 1:
            yield range(start, number + 1)
            start = number + 1


CHUNK_BYTES = 16 << 20  # of inputs and outputs, at most, if a chunk is more than one pass
BATCHES = (4, 16)  # of a chunk, the more ...
CHUNKS = 64  # ... where there are more chunks than this, so that uneven ranks end together
SUM_BYTES = 1 << 30  # of the sums of all chunks, at most
AT_ONCE = 4  # chunks that a rank takes, at most ...
TAKEN_SECONDS = 0.1  # ... for so long: a signal is looked for between them
Progress = Callable[[int], None]  # told how many samples are done, by all ranks
# Given the layout, and the samples that an interrupted run has done
Begin = Callable[[PredictionLayout, int], Progress]


@dataclass(frozen=True)
class PredictionResult:
    """What became of a prediction.

    Attributes:
        done: Chunks that are done, of `chunks`.
        evaluation: The metrics, where they were wanted and all is done.
    """

    samples: int
    done: int
    chunks: int
    evaluation: Evaluation | None = None

    @property
    def complete(self) -> bool:
        """Whether all samples are done."""
        return self.done == self.chunks


def batch_size(predictor: Predictor) -> int:
    """Samples of a pass."""
    return pass_size(predictor.model, predictor.through)


def chunk_size(predictor: Predictor, samples: int) -> int:
    """Samples that a rank takes at once: it depends on the model and the data alone."""
    batch, (few, many) = batch_size(predictor), BATCHES
    numbers = math.prod(predictor.model.input_shape) + math.prod(predictor.shape)
    room = CHUNK_BYTES // (4 * numbers * batch)
    wanted = min(max(samples // (CHUNKS * batch), few), many)
    return batch * max(1, min(wanted, room))


def chunks_at_once(predictor: Predictor, chunk: int) -> int:
    """Chunks that a rank may hold together: no more than one large one takes."""
    numbers = math.prod(predictor.model.input_shape) + math.prod(predictor.shape)
    return max(1, min(AT_ONCE, CHUNK_BYTES // (4 * numbers * chunk)))


def layout_of(prediction: Prediction, samples: SampleSource, data: str) -> PredictionLayout:
    """What the file will hold, found out with one sample.

    Args:
        data: What identifies them, see `identify`.

    Raises:
        ConfigError: The metrics have too many sums.
    """
    predictor, outputs = prediction.predictor, prediction.outputs
    scored = prediction.loss is not None
    arrays = samples.read(0, 1)
    first = samples.ids(0, arrays) | compute(outputs, Passed(predictor, arrays))
    columns = {name: (array.shape[1:], array.dtype.str) for name, array in first.items()}
    about = {
        "backend": predictor.ops.name,
        "checkpoint": predictor.digest,
        "data": data,
        "outputs": [":".join(filter(None, (o.name, o.argument))) for o in outputs],
        "samples": len(samples),
        "metrics": scored,
        "version": mpidl.__version__,
    }
    spec, sums = predictor.spec, predictor.task.sums if scored else 0
    units = {samples.units.get(field.name, "") for field in spec.target.fields} - {""}
    notes = Notes(
        {"checkpoint": str(predictor.path), "task": spec.task},
        spec.target.class_names or (),
        {"value": ", ".join(sorted(units))} if units and "value" in columns else {},
    )
    layout = PredictionLayout(
        len(samples), chunk_size(predictor, len(samples)), columns, sums, about, notes
    )
    if layout.chunks * sums * 8 > SUM_BYTES:
        raise ConfigError(
            f"the metrics have {sums:,} numbers for each of {layout.chunks:,} chunks",
            option="--metrics",
            remedy="leave out --metrics, and use 'mpidl evaluate'",
        )
    return layout


class Prediction:
    """What is computed of samples, on this rank. Collective.

    Args:
        loss: Loss of the run, for metrics; None: no metrics are wanted.
    """

    def __init__(
        self,
        predictor: Predictor,
        outputs: Sequence[Output],
        loss: Loss | None,
        context: Context,
    ) -> None:
        self.predictor = predictor
        self.outputs = outputs
        self.loss = None if loss is None else predictor.task.loss_of_evaluation(loss)
        self.context = context
        self._shares: ChunkCounter | None = None
        self._batch = batch_size(predictor)

    def run(
        self,
        samples: SampleSource,
        store: PredictionFile,
        stop: StopRequest,
        progress: Progress,
    ) -> int:
        """Compute and write chunks until there are no more, or a signal arrives. Collective.

        Args:
            stop: Says whether a signal has arrived.
            progress: Told how many samples of the data are done, by all ranks.

        Returns:
            Chunks that all ranks have done now.
        """
        shares = self._shares = self._shares or ChunkCounter(self.context)
        shares.open(len(store.pending))
        done, most = 0, 1
        limit = chunks_at_once(self.predictor, store.layout.chunk)

        def take() -> range:
            return shares.take(most)

        with (
            ThreadPoolExecutor(1, thread_name_prefix="mpidl-read") as pool,
            self.context.fail_together("predicting"),
        ):
            try:
                for numbers, arrays in _read_ahead(take, samples, store, pool):
                    if stop.stop_requested:
                        shares.stop()
                        break
                    begin = time.monotonic()
                    chunks = store.pending[numbers.start : numbers.stop]
                    columns, sums = self._chunks(arrays, len(chunks), store.layout.chunk)
                    ids = samples.ids(store.layout.rows(int(chunks[0]))[0], arrays)
                    store.write(chunks, ids | columns, sums)
                    done += len(chunks)
                    progress(store.done + store.layout.count(store.pending[: numbers.stop]))
                    seconds = (time.monotonic() - begin) / len(chunks)
                    most = min(limit, int(TAKEN_SECONDS / max(seconds, 1e-9)))
            except BaseException:
                shares.stop()  # the other ranks need not go on to the end
                raise
            finally:
                store.close()
        return sum(self.context.allgather_object(done, int))

    def _chunks(
        self, arrays: Arrays, count: int, chunk: int
    ) -> tuple[Columns, NDArray[np.float64] | None]:
        """Predictions of chunks, and what each adds to the metrics."""
        passed = Passed(self.predictor, arrays, self._batch)
        columns = compute(self.outputs, passed)
        if self.loss is None:
            return columns, None
        return columns, self._score(passed, self.loss, count, chunk)

    def _score(self, passed: Passed, loss: Loss, count: int, chunk: int) -> NDArray[np.float64]:
        """What each of `count` chunks adds to the metrics, (count, sums)."""
        task, ops = self.predictor.task, self.predictor.scoring_ops
        sums = np.zeros((count, task.sums))
        for rows, arrays in passed.batches():
            outputs = passed.outputs[rows]
            targets = ops.to_device(task.targets(arrays))
            result = loss(ops.to_device(outputs), targets, 1)
            task.add(sums[rows.start // chunk], task.scored(outputs, result, arrays))
        return sums


def _read_ahead(
    take: Callable[[], range],
    samples: SampleSource,
    store: PredictionFile,
    pool: ThreadPoolExecutor,
) -> Iterator[tuple[range, Arrays]]:
    """Runs of chunks that this rank takes, by their numbers among the pending ones.

    While one is computed, the next is read.
    """
    waiting: deque[range] = deque()

    def read_next() -> tuple[range, Callable[[], Arrays]] | None:
        if not waiting:
            waiting.extend(join_neighbors(take(), store.pending))
        if not waiting:
            return None
        numbers = waiting.popleft()
        first, last = (int(store.pending[number]) for number in (numbers[0], numbers[-1]))
        low, high = store.layout.rows(first)[0], store.layout.rows(last)[1]
        if isinstance(samples, DatasetSamples):  # it seeds the generators that the model uses too
            return numbers, partial(samples.read, low, high)
        return numbers, pool.submit(samples.read, low, high).result

    ahead = read_next()
    while ahead is not None:
        numbers, wait = ahead
        arrays = wait()
        ahead = read_next()
        yield numbers, arrays


def predict_chunks(
    prediction: Prediction,
    samples: SampleSource,
    out: Path,
    layout: PredictionLayout,
    stop: StopRequest,
    *,
    restart: bool = False,
    overwrite: bool = False,
    begin: Begin = lambda layout, done: lambda count: None,
) -> PredictionResult:
    """Predict a whole data set into the HDF5 file `out`. Collective.

    SIGUSR1 and SIGTERM stop all ranks after the chunks at hand; the same call goes on later.

    Args:
        out: The file; while it is incomplete, it has the suffix .partial.
        layout: What `layout_of` has returned.
        stop: Says whether a signal has arrived.
        restart: Leave what an interrupted run has written.
        overwrite: Replace a file of the final name.
        begin: Called before the first sample.

    Raises:
        DataError: Samples cannot be read, or the file cannot be written, or another one has its
            final name by now.
    """
    context = prediction.context
    kind = SealedStore if layout.seal_for else PredictionFile
    store = kind(out, layout, context, restart=restart)
    before = layout.chunks - len(store.pending)
    progress = begin(layout, store.done)
    done = before + prediction.run(samples, store, stop, progress)
    if done < layout.chunks:
        return PredictionResult(layout.samples, done, layout.chunks)
    progress(layout.samples)
    evaluation = None
    if layout.sums:
        evaluation = prediction.predictor.task.evaluation(store.sums())
    context.on_root(lambda: store.finish(overwrite=overwrite), f"publishing {out}")
    return PredictionResult(layout.samples, done, layout.chunks, evaluation)
