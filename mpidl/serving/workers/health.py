"""Health checks, which distinguish a faulty worker from bad requests.

After several failures in a row, a worker repeats a batch that has succeeded before. Only a failure
of that batch retires the worker, if another worker can run it or the GPU reports the error.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from functools import partial

from mpidl.base.log import logger
from mpidl.errors import RankLostError
from mpidl.serving.protocol.errors import ServingError
from mpidl.serving.scheduling.batcher import Pending, Worker
from mpidl.serving.workers.dispatch import Dispatcher
from mpidl.serving.workers.workloads import BatchWorkload

SUSPICIOUS = 3  # failed requests in a row that start a health check
REPEATS = 20  # of the batch, since a model that draws random numbers may fail by chance
RECHECK = 5.0  # seconds between the checks of a retired worker
GRACE = 10.0  # minimum seconds that a server without healthy workers waits for one to recover
# After such an error, a process may be unable to use its GPU again.
_DEVICE_ERROR = re.compile(r"\b(CUDA|HIP|XPU|ECC|cuda[A-Z]|CUBLAS|CUDNN|cuDNN)")


class WorkerHealth:
    """Retires faulty workers, and takes them back if they recover."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._checks: dict[Worker, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        dispatcher.on_failure.append(self._on_failure)
        dispatcher.on_change.append(self._changed.set)

    def _on_failure(self, worker: Worker, workload: BatchWorkload) -> None:
        if worker.failures >= SUSPICIOUS and workload.last_success and worker not in self._checks:
            check = self._checks[worker] = asyncio.create_task(self._check(worker, workload))
            check.add_done_callback(lambda _: self._checks.pop(worker))

    async def _check(self, worker: Worker, workload: BatchWorkload) -> None:
        batch = workload.last_success
        error = await self._repeat(worker, workload, batch)
        # Otherwise the cause may be shared, such as a deleted file that the request names.
        is_faulty = bool(error) and (
            bool(_DEVICE_ERROR.search(error)) or await self._runs_elsewhere(worker, workload, batch)
        )
        if not (is_faulty and worker.alive and self._is_loaded(workload)):
            worker.failures = 0
            return
        logger.error(f"rank {worker.rank} is retired, since it fails on a valid request: {error}")
        self._dispatcher.retire(worker)
        while worker.state == "retired" and self._is_loaded(workload):
            await asyncio.sleep(RECHECK)
            if not await self._repeat(worker, workload, batch, 1) and worker.state == "retired":
                self._dispatcher.take_back(worker)

    async def _runs_elsewhere(
        self, worker: Worker, workload: BatchWorkload, batch: Sequence[Pending]
    ) -> bool:
        peer = workload.find_peer(worker)
        return peer is not None and not await self._repeat(peer, workload, batch)

    async def _repeat(
        self,
        worker: Worker,
        workload: BatchWorkload,
        batch: Sequence[Pending],
        times: int = REPEATS,
    ) -> str:
        """Run a batch until it succeeds. Return "" if it does, else the last error."""
        text = ""
        for _ in range(times):
            if worker.state not in ("healthy", "retired") or not self._is_loaded(workload):
                return text or "the check was interrupted"
            try:
                make = partial(workload.pack, batch=batch)
                await self._dispatcher.call(worker, make, is_timed=True)
            except ServingError as error:
                text = error.what
            else:
                return ""
        return text

    def _is_loaded(self, workload: BatchWorkload) -> bool:
        return workload in self._dispatcher.scheduler.workloads

    async def wait_for_outage(self) -> RankLostError:
        """Wait until no worker is healthy and none has recovered in time, and return the error."""
        workers = self._dispatcher.workers
        while True:
            self._changed.clear()
            states = {worker.state for worker in workers}
            seconds: float | None = GRACE
            if "healthy" in states:
                seconds = None
            elif "late" in states:
                seconds = max(GRACE, self._dispatcher.settings.worker_timeout)
            elif states == {"lost"}:
                seconds = 0
            try:
                await asyncio.wait_for(self._changed.wait(), seconds)
            except TimeoutError:
                listed = ", ".join(f"rank {worker.rank} is {worker.state}" for worker in workers)
                return RankLostError(
                    f"the server has no healthy worker: {listed[:500]}",
                    remedy="see the errors above; under 'mpidl submit serve' the server restarts",
                )
