"""endpoint.json, the owner-only file that records where a running server listens.

A SLURM job may start on any node and port; `mpidl query` reads this file to find the server.
"""

from __future__ import annotations

import ipaddress
import os
import shlex
import socket
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import msgspec

from mpidl.base.files import is_own, read_error, write_file, writing
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.errors import ConfigError, DataError, SecurityError, wrap

FILE = "endpoint.json"
MODELS = "models.json"  # lists the served models in the folder of `--channel`
MAX_BYTES = 1 << 16
INSTANCE = "mpidl-instance"  # the HTTP header and gRPC metadata key with a server's instance id
# With this HTTP header, a client that may use no model gets an error instead of an empty index.
NEEDS_MODEL = "mpidl-needs-model"
LOOPBACK = ("127.0.0.1", "localhost", "::1")
EVERYWHERE = ("0.0.0.0", "::")
# These values are printed in shell commands, so they must not contain shell metacharacters
Host = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*\Z", max_length=255)]
Address = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9.:%_-]+\Z", max_length=255)]
Port = Annotated[int, msgspec.Meta(ge=1, lt=1 << 16)]


class Endpoint(msgspec.Struct, frozen=True):
    """The location of a running server.

    Attributes:
        host: Name of the node that runs rank 0.
        address: The address that the server listens on.
        job: The SLURM job id, or "".
        pid: Process id of rank 0.
        started: Start time in UTC, in ISO 8601 format.
        fingerprint: SHA-256 of the server's certificate; "" if it does not use TLS.
        token_file: Path of a file with a bearer token that local clients may use, or "".
        instance: A random id of this server process; "" if the file has none.
    """

    host: Host
    address: Address
    http_port: Port
    grpc_port: Port
    job: Annotated[str, msgspec.Meta(pattern=r"^[0-9_]*\Z", max_length=64)]
    pid: Annotated[int, msgspec.Meta(ge=1)]
    models: Annotated[list[str], msgspec.Meta(max_length=1 << 16)]
    started: Annotated[str, msgspec.Meta(max_length=64)]
    fingerprint: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    token_file: Annotated[str, msgspec.Meta(max_length=4096)] = ""
    instance: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,64}\Z")] = ""

    @property
    def is_here(self) -> bool:
        """Return whether the server runs on this machine."""
        return self.host == socket.gethostname()

    @property
    def target(self) -> str | None:
        """The address to connect to from this machine, or None if the server is unreachable."""
        if self.address in LOOPBACK:
            return self.address if self.is_here else None
        if self.address in EVERYWHERE:
            return self.address_of_loopback if self.is_here else self.host
        return self.address

    @property
    def address_of_loopback(self) -> str:
        """Return the address at which the server's own machine reaches it."""
        return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.address, self.address)

    @property
    def tunnel(self) -> str:
        """Return the ssh command that forwards both ports to another machine."""
        address = self.address_of_loopback
        address = f"[{address}]" if ":" in address else address
        ports = (self.http_port, self.grpc_port)
        options = " ".join(f"-L {port}:{address}:{port}" for port in ports)
        return f"ssh -N {options} {self.host}"


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach an address."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def describe_endpoint(
    address: str,
    http_port: int,
    grpc_port: int,
    models: list[str],
    fingerprint: str = "",
    token_file: str = "",
    instance: str = "",
) -> Endpoint:
    """Return the host, ports and other connection details of the server in this process."""
    return Endpoint(
        socket.gethostname(),
        address,
        http_port,
        grpc_port,
        os.environ.get("SLURM_JOB_ID", ""),
        os.getpid(),
        models,
        time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        fingerprint,
        token_file,
        instance,
    )


def place_of(path: Path) -> Path:
    """Return the path of endpoint.json, given that file or the path that is being served.

    Raises:
        ConfigError: The path does not exist.
    """
    if path.suffix == ".json":
        return path
    if path.is_dir():
        return path / FILE
    if not path.exists():
        raise ConfigError("there is no such file or folder", file=path, remedy="check the path")
    return path.absolute().parent / FILE


def _port_link(port: int) -> Path:
    """Return the link from a port of this machine to the endpoint file of this user's server."""
    return Path(tempfile.gettempdir(), f"mpidl-ports-{os.geteuid()}", str(port))


def find_by_port(port: int) -> Endpoint | None:
    """Return the endpoint of the server that this user has started on a port of this machine."""
    link = _port_link(port)
    if not (is_own(link.parent) and link.is_file()):
        return None
    endpoint = read_trusted_endpoint(link.resolve())
    return endpoint if port in (endpoint.http_port, endpoint.grpc_port) else None


@contextmanager
def announced(endpoint: Endpoint, path: Path) -> Iterator[Callable[[str], None]]:
    """Write the endpoint file, which gives clients the server's address; remove it afterward.

    Also prints the command for an SSH tunnel. Yields a function that updates the file with the
    fingerprint of a renewed certificate.

    Raises:
        DataError: The file cannot be written.
    """
    logger.notice(f"from a login node: {endpoint.tunnel}")
    links = [_port_link(port) for port in (endpoint.http_port, endpoint.grpc_port)]
    for link in links:
        with suppress(OSError):  # clients can still name the file
            link.parent.mkdir(0o700, exist_ok=True)
            if is_own(link.parent):
                link.unlink(missing_ok=True)
                link.symlink_to(path.absolute())
    with writing(path):
        write_endpoint(endpoint, path)

    def renew(fingerprint: str) -> None:
        nonlocal endpoint
        renewed = msgspec.structs.replace(endpoint, fingerprint=fingerprint)
        if _is_there(endpoint, path):
            with writing(path):
                write_endpoint(renewed, path)
        endpoint = renewed

    try:
        yield renew
    finally:
        for file in [*links, path] if _is_there(endpoint, path) else links:
            with suppress(OSError):
                file.unlink()


def write_endpoint(endpoint: Endpoint, path: Path) -> None:
    """Write an endpoint file atomically. It is never readable by other users."""
    write_file(
        path, msgspec.json.format(msgspec.json.encode(endpoint), indent=2) + b"\n", mode=0o600
    )


def _is_there(endpoint: Endpoint, path: Path) -> bool:
    """Return whether the file still describes this endpoint, and not a newer server."""
    with suppress(OSError, DataError, ConfigError):
        return read_endpoint(path) == endpoint
    return False


def read_trusted_endpoint(path: Path) -> Endpoint:
    """Read an endpoint file for a client; see `read_endpoint`.

    Raises:
        SecurityError: Another user can have written the file, and so redirect the client.
    """
    with suppress(OSError):  # `read_endpoint` reports it
        status, name = path.stat(), shlex.quote(str(path))
        if {status.st_uid, path.lstat().st_uid} - {0, os.geteuid()}:
            what = "belongs to another user, who could send your requests elsewhere"
            remedy = "if you trust that user, copy the file and name your copy"
            raise SecurityError(what, file=path, remedy=remedy)
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            what = "other users can change this file, and so send your requests elsewhere"
            raise SecurityError(what, file=path, remedy=f"check it, and run 'chmod go-w {name}'")
    return read_endpoint(path)


def read_endpoint(path: Path) -> Endpoint:
    """Read an endpoint file.

    Raises:
        ConfigError: The file does not exist, so no server is running.
        DataError: The file is unreadable or malformed.
    """
    remedy = "start the server again"
    try:
        with open(path, "rb") as file:
            content = file.read(MAX_BYTES + 1)
    except FileNotFoundError as error:
        raise ConfigError(
            "there is no such file: no server runs there, or it is still starting",
            file=path,
            remedy="start one with 'mpidl serve' (SLURM: sbatch scripts/slurm/serve.sbatch), name "
            "the file that it was given as --endpoint, or wait for it with --wait",
        ) from error
    except OSError as error:
        raise read_error(error, path, remedy) from error
    try:
        if len(content) > MAX_BYTES:
            raise ValueError(f"it has more than {MAX_BYTES} bytes")
        return decode_json(content, Endpoint)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        what = f"is not a valid {FILE}: {wrap(error, 'reading').what}"
        raise DataError(what, file=path, remedy=remedy) from error
