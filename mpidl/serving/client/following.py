"""The public client, which finds a server by its folder and follows it across restarts."""

from __future__ import annotations

import operator
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self, TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.base.files import sharedfs
from mpidl.errors import (
    ConfigError,
    DataError,
    MpidlError,
    PlatformError,
    SecurityError,
    UnreadableError,
)
from mpidl.serving.access.tls import Login
from mpidl.serving.client.rest import (
    TIMEOUT,
    BusyError,
    Client,
    LoginError,
    ModelDescription,
    UnreachableError,
)
from mpidl.serving.protocol.endpoint import (
    FILE,
    MODELS,
    Endpoint,
    place_of,
    read_trusted_endpoint,
)
from mpidl.serving.protocol.tensors import NAMES

T = TypeVar("T")
POLL = 0.5  # seconds
ATTEMPTS = 4  # broken connections during one request, which may be what kills the server


class InferenceClient:
    """A client of `mpidl serve` that takes and returns NumPy arrays. It needs no MPI or gRPC.

    It connects on its first request. If the server restarts, also on another node and port, the
    request is sent again. Use one client for each thread.

    Args:
        server: The served run folder or models.toml, or the server's endpoint.json.
        model: Name of the model, if the server has several.
        wait: Seconds to wait for the server each time that it starts, restarts or is overloaded.
        timeout: Seconds without a response after which the connection counts as broken.
        token: File with an access token; by default the file that endpoint.json names. It is read
            again if the server rejects the token.
        identity: Identity whose certificate authenticates the client.
        address: Host and REST port to use instead of those in endpoint.json, such as a tunnel.

    Example:
        >>> import mpidl
        >>> with mpidl.InferenceClient(".") as client:
        ...     outputs = client.infer({"x": [[1.0, 2.0]]})  # doctest: +SKIP
    """

    def __init__(
        self,
        server: Path | str,
        model: str | None = None,
        *,
        wait: float = 600.0,
        timeout: float = 300.0,
        token: Path | str | None = None,
        identity: str = "",
        address: tuple[str, int] | None = None,
    ) -> None:
        self._place = place_of(Path(server).absolute())
        if address is None and Path(server, MODELS).exists() and Path(server, "in").is_dir():
            what = "expected a served folder, but this is the --channel of a server"
            raise ConfigError(what, file=server, remedy="send request files with 'mpidl query'")
        self._model = model
        self._wait = wait
        self._timeout = timeout
        self._login = Login(identity, None if token is None else Path(token).absolute())
        self._address = address
        self._connection: Client | None = None

    def infer(
        self, inputs: Mapping[str, ArrayLike], *, seed: int | None = None
    ) -> dict[str, NDArray[Any]]:
        """Send one request, and return the model's outputs by name.

        Args:
            inputs: Arrays of numbers or strings by name, with at most `max_batch_size` rows.
            seed: Seeds the model's random numbers. By default each request gets fresh ones.

        Raises:
            MpidlError: The request is invalid, the model fails, or no server is ready in time.
        """
        arrays = {name: _to_array(name, values) for name, values in inputs.items()}
        seed = None if seed is None else operator.index(seed)
        outputs = self._call(lambda client: client.infer(self._choose(client), arrays, seed))
        return {name: _from_array(array) for name, array in outputs.items()}

    def describe(self) -> ModelDescription:
        """Return the model's `name`, `inputs`, `outputs` and `max_batch_size`."""
        return self._call(lambda client: client.model(self._choose(client)))

    def close(self) -> None:
        """Close the connection. A later request opens a new one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _choose(self, client: Client) -> str:
        if self._model is None:
            self._model = choose_model(client.models(), None)
        return self._model

    def _call(self, request: Callable[[Client], T]) -> T:
        """Run a request, on a new connection after each failure that a restart can cause."""
        attempts = ATTEMPTS if self._wait else 1
        busy_until = None
        while True:
            is_new = self._connection is None
            if self._connection is None:
                self._connection = find_server(
                    self._place, self._address, self._wait, self._login, self._timeout
                )
            try:
                return request(self._connection)
            except (LoginError, SecurityError):  # the token or the certificate may be renewed
                self.close()
                if is_new:
                    raise
            except UnreachableError:
                self.close()
                attempts -= is_new  # an old connection may lead to a server that has long ended
                if not attempts:
                    raise
            except BusyError:
                self.close()
                if busy_until is None:
                    busy_until = time.monotonic() + self._wait
                if time.monotonic() >= busy_until:
                    raise


def _to_array(name: str, values: ArrayLike) -> NDArray[Any]:
    """Return an input in a dtype of the protocol."""
    array = np.asarray(values)
    if not array.dtype.isnative:
        array = array.astype(array.dtype.newbyteorder("="))
    if array.dtype == object:
        is_valid = all(isinstance(item, str | bytes) for item in array.flat)
    else:
        is_valid = array.dtype.kind in "US" or array.dtype in NAMES
    if not is_valid:
        what = f"the input {name!r} must hold real numbers or strings, got the dtype {array.dtype}"
        raise DataError(what, column=name, remedy="convert it, for example to float32")
    return array


def _from_array(array: NDArray[Any]) -> NDArray[Any]:
    """Return an output as a writable array, with strings as Unicode."""
    if array.dtype != object:
        return array.copy()
    return np.array([text.decode() for text in array.flat], str).reshape(array.shape)


def find_server(
    place: Path,
    address: tuple[str, int] | None,
    wait: float,
    login: Login | None = None,
    timeout: float = TIMEOUT,
) -> Client:
    """Connect to a server once it is ready.

    Args:
        place: The server's endpoint.json.
        address: Host and REST port that override those in the file.
        wait: Seconds to keep retrying.
        login: Credentials, for a server that requires authentication.
        timeout: Socket timeout in seconds.

    Raises:
        MpidlError: No server is ready within `wait`.
    """
    end = time.monotonic() + wait
    while True:
        sharedfs.refresh(place / FILE if place.is_dir() else place)
        try:
            client = _connect(place, address, login, timeout)
            if client.is_ready():
                return client
            client.close()
            error: MpidlError = PlatformError(
                "the server does not take requests now: it is stopping, or a model is not ready",
                where=client.where,
                remedy="try again later, or wait for it with --wait",
            )
        except (ConfigError, PlatformError, UnreadableError) as caught:
            error = caught
        if time.monotonic() >= end:
            raise error
        time.sleep(POLL)


def _connect(
    place: Path, address: tuple[str, int] | None, login: Login | None, timeout: float
) -> Client:
    """Create a client, with the token that endpoint.json names unless it has credentials."""
    if address is not None and not (place.is_file() and os.access(place, os.R_OK)):
        return Client(*address, timeout, login=login)
    endpoint = read_trusted_endpoint(place)
    if endpoint.token_file and login in (None, Login()):
        login = Login(token_file=Path(endpoint.token_file))
    host, port = address or reach(endpoint)
    return Client(
        host,
        port,
        timeout,
        login=login,
        fingerprint=endpoint.fingerprint,
        instance=endpoint.instance,
    )


def reach(endpoint: Endpoint) -> tuple[str, int]:
    """Return the host and REST port at which this machine can reach the server.

    Raises:
        PlatformError: The server listens on the loopback interface of another machine.
    """
    target = endpoint.target
    if target is not None:
        return target, endpoint.http_port
    job = f"srun --jobid={endpoint.job} --overlap --ntasks=1 --nodelist={endpoint.host}"
    inside = f"run this command there ({job} mpidl query ...), or " if endpoint.job else ""
    raise PlatformError(
        f"the server on {endpoint.host} listens on {endpoint.address}, which is reachable from "
        "that machine only",
        where=f"port {endpoint.http_port}",
        remedy=f"{inside}open a tunnel ({endpoint.tunnel}) and add "
        f"--address 127.0.0.1:{endpoint.http_port}",
    )


def choose_model(models: list[str], name: str | None) -> str:
    """Return `name`, or else the server's only model. Raises ConfigError if that is ambiguous."""
    if name is not None:
        return name
    if not models:
        what = "the server has no models that are ready and that this client may use"
        remedy = "check the server's output, and this client's grants in the site's policy"
        raise ConfigError(what, option="--model", remedy=remedy)
    if len(models) > 1:
        remedy = f"choose one with --model: {', '.join(models[:20])}"
        raise ConfigError("the server has several models", option="--model", remedy=remedy)
    return models[0]
