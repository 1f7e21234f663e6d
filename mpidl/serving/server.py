"""The transport-independent core of the server: validates requests and runs inference."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

import mpidl
from mpidl.data.schema.field import Arrays
from mpidl.serving.access.rules import AccessRules, OpenAccess
from mpidl.serving.models.describe import describe_config, describe_metadata
from mpidl.serving.models.inputs import (
    check_module_inputs,
    check_tensors,
    correct_module_inputs,
    count_request_rows,
    describe_form,
    split_records,
)
from mpidl.serving.models.repository import Repository, Version
from mpidl.serving.models.table import Inputs
from mpidl.serving.protocol.errors import (
    InvalidRequest,
    ServingError,
    TooLarge,
    Unavailable,
)
from mpidl.serving.protocol.tensors import TensorSpec, describe_tensor
from mpidl.serving.scheduling.batcher import Pending
from mpidl.serving.scheduling.outliers import CLIENT
from mpidl.serving.workers.dispatch import Dispatcher
from mpidl.serving.workers.health import WorkerHealth

EXTENSIONS = (
    "model_repository",
    "model_configuration",
    "statistics",
    "binary_tensor_data",
    "generate",
)
MAX_INPUTS = 64
T = TypeVar("T")


class InferRequest(msgspec.Struct):
    """An inference request.

    Attributes:
        version: Model version number, or "" for the latest.
        id: A client-chosen id, echoed in the response.
        inputs: Name and (rows, ...) tensor of each input.
        outputs: Names of the requested outputs; None for all.
        priority: Priority level, 1 being the highest; 0 uses the model's default.
        timeout: Queue timeout in microseconds; 0 uses the model's default.
        seed: The seed of the model's random numbers; None draws fresh ones.
    """

    model: str
    version: str
    id: str
    inputs: list[tuple[str, NDArray[Any]]]
    outputs: list[str] | None = None
    priority: int = 0
    timeout: int = 0
    seed: int | None = None


class InferResponse(msgspec.Struct):
    """An inference response.

    Attributes:
        version: The model version that computed the outputs.
        id: The id from the request.
        outputs: Spec and (rows, ...) tensor of each output.
        notes: Assumptions made while encoding raw table columns, such as for unknown categories.
    """

    model: str
    version: str
    id: str
    outputs: list[tuple[TensorSpec, NDArray[Any]]]
    notes: tuple[str, ...] = ()


class Server:
    """Handles the requests of the REST, gRPC and file front ends.

    Methods that take a model name raise ServingError if the model is unknown.

    Only the thread of the event loop touches the queues, scheduler, repository, statistics, rate
    limits and MPI connections. Helper threads (`asyncio.to_thread`) only read tokenizers, table
    encoders and output arrays; the audit log has its own lock.

    Args:
        access: The access rules; None allows every client.

    Attributes:
        instance: A random id, which distinguishes this server from others on the same port.
        draining: Whether the server is shutting down and rejects new requests.
        pending_bytes: Total size of the requests being read, queued or answered.
    """

    def __init__(
        self, repository: Repository, dispatcher: Dispatcher, access: AccessRules | None = None
    ) -> None:
        self.access = access or OpenAccess()
        self.repository = repository
        self.dispatcher = dispatcher
        self.health = WorkerHealth(dispatcher)
        self.settings = repository.settings.server
        self.instance = secrets.token_hex(16)
        self.draining = False
        self.pending_bytes = 0
        self.started = time.time()

    # --- state ---
    @property
    def ready(self) -> bool:
        """Return whether all models accept requests, except those that were explicitly unloaded."""
        alive = any(worker.alive for worker in self.dispatcher.workers)
        return alive and not self.draining and self.repository.ready

    def model_ready(self, name: str, version: str = "") -> bool:
        """Return whether a model version accepts requests."""
        try:
            workload = self.repository.find(name, version).workload
        except Unavailable:
            return False
        return not self.draining and workload.is_served

    def metadata(self) -> dict[str, Any]:
        """Return the server's name, version and protocol extensions."""
        return {"name": "mpidl", "version": mpidl.__version__, "extensions": list(EXTENSIONS)}

    def model_metadata(self, name: str, version: str = "") -> dict[str, Any]:
        """Return a model's versions, inputs and outputs."""
        served = self.repository.find(name, version)
        numbers = sorted((v.number for v in self.repository.versions(name)), key=int)
        return describe_metadata(served, numbers)

    def model_config(self, name: str, version: str = "") -> dict[str, Any]:
        """Return a model's configuration in Triton's format."""
        return describe_config(self.repository.find(name, version))

    def statistics(self, name: str = "", version: str = "") -> list[dict[str, Any]]:
        """Return the request statistics of the model `name`, or of all models."""
        return [
            served.stats.to_dict(served.model, served.number, served.about.parameter_bytes)
            for served in self.repository.versions(name, version)
        ]

    # --- memory ---
    def reserve(self, size: int) -> None:
        """Count `size` bytes against `max_pending_bytes`. Raises Unavailable if they do not fit."""
        if self.pending_bytes + size > self.settings.max_pending_bytes:
            raise Unavailable(
                f"the server holds {self.pending_bytes} bytes of requests already "
                f"(max_pending_bytes is {self.settings.max_pending_bytes})",
                remedy="try again later",
                setting="server.max_pending_bytes",
            )
        self.pending_bytes += size

    def release(self, size: int) -> None:
        """Release bytes that `reserve` has counted."""
        self.pending_bytes -= size

    @contextmanager
    def reserved(self, size: int) -> Iterator[None]:
        """Count `size` bytes against `max_pending_bytes` for the duration of a `with` block."""
        self.reserve(size)
        try:
            yield
        finally:
            self.release(size)

    def check_size(self, size: int) -> None:
        """Raise TooLarge if a request exceeds `max_request_bytes`."""
        most = self.settings.max_request_bytes
        if size > most:
            raise TooLarge(
                f"the request has more than {most} bytes (max_request_bytes)",
                remedy="send fewer samples at once",
                setting="server.max_request_bytes",
            )

    # --- inference ---
    def admit(self, model: str, version: str = "") -> Version:
        """Return the model version for a new request. Raises Unavailable during a stop."""
        if self.draining:
            raise Unavailable("the server is stopping", remedy="use another server")
        return self.repository.find(model, version)

    @contextmanager
    def admit_parts(self, model: str, version: str = "") -> Iterator[Version]:
        """Admit a request with several parts. A stop or an unload waits for the `with` block."""
        admitted = self.admit(model, version)
        with self.using(admitted, is_audited=False):  # the audit counts the parts
            yield admitted

    async def infer(self, request: InferRequest, admitted: Version | None = None) -> InferResponse:
        """Validate a request, queue it and return its outputs. Raises ServingError on failure.

        Args:
            admitted: The result of `admit_parts`, if this is a part of a larger request.
        """
        version = admitted or self.admit(request.model, request.version)
        start = time.monotonic_ns()
        with counted(version, start), self.using(version):
            check_queueing(request)
            notes: tuple[str, ...] = ()
            if version.about.takes_records:
                arrays = await self._run_records(version, request)
            elif version.about.is_module:
                arrays = await self._run_module(version, request)
            else:
                choose_outputs(version, version.about.outputs, request.outputs)
                inputs, notes = await encode_columns(version, request.inputs)
                arrays = await self._run_fixed(version, request, inputs)
            specs = [describe_tensor(name, array) for name, array in arrays.items()]
            chosen = choose_outputs(version, specs, request.outputs)
            outputs = [(spec, arrays[spec.name]) for spec in chosen]
        version.stats.add_success(time.monotonic_ns() - start)
        return InferResponse(version.model, version.number, request.id, outputs, notes)

    @contextmanager
    def using(self, version: Version, *, is_audited: bool = True) -> Iterator[None]:
        """Keep a version loaded while a request uses it, and record its client for the audit."""
        if is_audited and (client := CLIENT.get()):
            self.repository.count_use(version, client)
        version.users += 1
        try:
            yield
        finally:
            version.users -= 1
            self.dispatcher.tell_idle()

    async def _run_fixed(self, version: Version, request: InferRequest, inputs: Inputs) -> Arrays:
        """Return the outputs of a model whose inputs have fixed shapes."""
        inputs = check_tensors(version, inputs)
        has_batch_axis = version.settings.max_batch_size > 0
        if not has_batch_axis:
            inputs = [(name, array[np.newaxis]) for name, array in inputs]
        if not (rows := len(inputs[0][1])):
            return _make_empty(version.about.outputs)
        if version.outliers is not None:
            version.outliers.check(CLIENT.get(), [array for _, array in inputs])
        arrays = await self._wait(version, request, inputs, rows)
        return arrays if has_batch_axis else {name: a[0, ...] for name, a in arrays.items()}

    async def _run_records(self, version: Version, request: InferRequest) -> Arrays:
        """Return the outputs of a Hugging Face model."""
        if not (rows := count_request_rows(version, request.inputs)):
            return _make_empty(version.about.outputs)
        return await self._wait(version, request, split_records(version, request.inputs), rows)

    async def _run_module(self, version: Version, request: InferRequest) -> Arrays:
        """Return the outputs of a user's module."""
        inputs = check_module_inputs(version, request.inputs)
        rows = count_request_rows(version, inputs)
        if not rows and version.about.origin == "declaration" and version.about.outputs:
            return _make_empty(version.about.outputs)
        try:
            return await self._wait(version, request, inputs, rows)
        except ServingError as error:
            # Tensors that are not declared are no constraint: the module may take others too.
            is_failure = type(error) is ServingError and version.about.origin != "declaration"
            corrected = correct_module_inputs(version, inputs) if is_failure else None
            if corrected is None:
                raise
        return await self._wait(version, request, corrected, rows)

    async def _wait(
        self, version: Version, request: InferRequest, inputs: list[Any], rows: int
    ) -> Arrays:
        """Queue a request and wait for its outputs."""
        answer: asyncio.Future[Arrays] = asyncio.get_running_loop().create_future()

        def finish(result: Arrays | ServingError) -> None:
            version.users -= 1
            if answer.cancelled():
                return
            if isinstance(result, ServingError):
                answer.set_exception(result)
            else:
                answer.set_result(result)

        pending = Pending(inputs, rows, finish, request.priority, request.timeout * 1000)
        if request.seed is not None:
            pending.seed = request.seed % (1 << 64)
        if request.seed is not None or not rows or not version.settings.max_batch_size:
            pending.form = None
        elif version.about.is_module:  # other models have one form, or pad their records
            pending.form = describe_form(inputs)
        self.dispatcher.submit(version.workload, pending)
        version.users += 1
        try:
            return await answer
        except asyncio.CancelledError:
            if pending.waiting:
                version.users -= 1
            self.dispatcher.cancel(version.workload, pending)
            raise

    async def drain(self) -> bool:
        """Reject new requests; return whether the pending ones finished within `drain_timeout`."""
        self.draining = True
        try:
            async with asyncio.timeout(self.settings.drain_timeout):
                await self.repository.wait_idle(
                    self.repository.versions() + self.repository.retired
                )
        except TimeoutError:
            return False
        return True


@contextmanager
def counted(version: Version, start: int) -> Iterator[None]:
    """Add any ServingError from the `with` block to the model version's failure statistics."""
    try:
        yield
    except ServingError as error:
        version.stats.add_failure(error.code, time.monotonic_ns() - start)
        raise


async def gather_or_cancel(requests: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Await the parts of a request concurrently. The first error cancels the others."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(request) for request in requests]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]


def _make_empty(outputs: Sequence[TensorSpec]) -> Arrays:
    """Return outputs without rows."""
    return {
        spec.name: np.empty(
            (0, *(max(size, 0) for size in spec.shape)), str if spec.dtype == object else spec.dtype
        )
        for spec in outputs
    }


def choose_outputs(
    version: Version, outputs: Sequence[TensorSpec], wanted: list[str] | None
) -> list[TensorSpec]:
    """Return the specs of the requested outputs. Raises InvalidRequest for an unknown name."""
    specs = {spec.name: spec for spec in outputs}
    for name in wanted or ():
        if name not in specs:
            raise InvalidRequest(
                f"unexpected inference output {name[:80]!r} for model {version.model!r}",
                remedy=f"the model has {', '.join(specs)}",
                column=name[:80],
            )
    return [specs[name] for name in dict.fromkeys(wanted)] if wanted else list(specs.values())


def check_queueing(request: InferRequest) -> None:
    """Raise InvalidRequest if a request's priority, timeout or id is out of range."""
    if not 0 <= request.priority <= 1 << 32:
        raise InvalidRequest("the parameter priority must be a non-negative integer")
    if not 0 <= request.timeout <= 1 << 50:
        raise InvalidRequest("the parameter timeout must be a non-negative number of microseconds")
    if len(request.id) > 1024:
        raise InvalidRequest("the id has more than 1024 characters")


def max_inputs(version: Version) -> int:
    """Return the maximum number of inputs per request, allowing for unused table columns."""
    return MAX_INPUTS + (2 * len(version.table.columns) if version.table else 0)


async def encode_columns(version: Version, inputs: Inputs) -> tuple[Inputs, tuple[str, ...]]:
    """Replace raw table columns by the model's feature vector. Leave other inputs unchanged.

    Returns:
        The inputs, and notes on what was assumed about the columns.

    Raises:
        InvalidRequest: The columns do not fit the model.
    """
    table = version.table
    if table is None or table.is_encoded(inputs):
        return inputs, ()
    # The table reader takes milliseconds, during which the event loop must serve other clients
    return await asyncio.to_thread(table.encode, inputs, version.settings.max_batch_size)
