"""A server from its start to its end: rank 0 speaks to clients, the other ranks compute."""

from __future__ import annotations

import asyncio
import ipaddress
import math
import os
import signal
import socket
import ssl
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from mpidl.comm.context import Context
from mpidl.comm.signals import SIGNALS
from mpidl.errors import STOPPED, ConfigError, MpidlError, PlatformError, wrap
from mpidl.extras import load_extra
from mpidl.inference.model_group import ModelGroup, read_sizes
from mpidl.log import logger
from mpidl.serving.access.rules import AccessControl, control_access
from mpidl.serving.access.tls import refuse_old_tls
from mpidl.serving.client.rest import Address
from mpidl.serving.endpoints.channel import serve_files
from mpidl.serving.endpoints.grpc import make_server
from mpidl.serving.endpoints.http import Application
from mpidl.serving.endpoints.http_access import make_protocol
from mpidl.serving.models.repository import Repository
from mpidl.serving.protocol import endpoint
from mpidl.serving.server import Server
from mpidl.serving.settings import Settings, load_settings
from mpidl.serving.workers.dispatch import Dispatcher
from mpidl.serving.workers.transport import (
    MpiTransport,
    RankConnection,
    ThreadTransport,
    Transport,
    answer_messages,
    connect_ranks,
)
from mpidl.serving.workers.worker import settle
from mpidl.storage.journal import AuditedCommand

CONNECTIONS = 4096
NICENESS = 10  # of ranks that compute: rank 0 goes first where they share processor cores
HEAD_START = 2.0  # seconds in which rank 0 says why it ends, before others may end the job
COUNTING = 60.0  # seconds between counts of answers in the audit log
SWITCH = 2e-4  # seconds: a thread that computes must not wait long for the event loop


class Options(msgspec.Struct, frozen=True):
    """Options of the command line.

    Attributes:
        path: models.toml, a run folder or a checkpoint.
        host: To listen on.
        http_port: For REST; 0: any that is free.
        grpc_port: For gRPC; 0: any that is free.
        backend: Where ranks compute.
        identity: Identity of the server, in place of that in models.toml; "": that.
        endpoint: The file that says where the server is; None: endpoint.json beside the model.
        channel: A folder of requests as files; None: there is none.
        parallel: How several ranks have a model together, see `mpidl.inference.model_group`; "":
            each has whole models.
    """

    path: Path
    host: str = "127.0.0.1"
    http_port: int = 8000
    grpc_port: int = 8001
    backend: str = "auto"
    identity: str = ""
    endpoint: Path | None = None
    channel: Path | None = None
    parallel: str = ""

    def load(self) -> Settings:
        """The settings.

        Raises:
            ConfigError: They are wrong, or everybody on the network could come.
        """
        settings = load_settings(self.path)
        if self.identity:
            security = msgspec.structs.replace(settings.security, identity=self.identity)
            settings = msgspec.structs.replace(settings, security=security)
        if not settings.security.identity and not _is_loopback(self.host):
            raise ConfigError(
                f"{self.host!r} can be reached from other machines, and a server without an "
                "identity neither encrypts nor asks who is there: anybody on the network could "
                "use, load and unload its models",
                option="--host",
                remedy="use 127.0.0.1 and an SSH tunnel (ssh -L), or give the server an identity "
                "(--identity, docs/how-to/serving.md)",
            )
        return settings


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def serve(context: Context, options: Options, task: AuditedCommand) -> int:
    """Serve until a signal says to stop. Collective.

    Args:
        task: Takes records of models and clients.

    Returns:
        The exit status.

    Raises:
        MpidlError: The settings are wrong, or a model cannot be loaded.
    """
    with context.fail_together("reading the settings"):
        settings = options.load() if context.is_root else None
        if settings is not None:
            if settings.security.identity:
                refuse_old_tls()
            for module in ("grpc", "google.protobuf", "uvicorn", "httptools", "uvloop"):
                load_extra(module, "serving")
    error: Exception | None = None
    if settings is None:
        for number in (*SIGNALS, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)  # rank 0 says when to stop
    everybody, group = context, None
    if options.parallel:
        context, group = _form_groups(context, options.parallel)
    if group is not None and not group.is_lead:
        group.follow()
        everybody.raise_on_all(None, "serving")
        return STOPPED
    connections = connect_ranks(context)
    if settings is None:
        os.nice(NICENESS)
        whole = answer_messages(context, connections[0], group)
    else:
        sys.setswitchinterval(SWITCH)
        whole, error = _run_root(context, connections, options, settings, task)
    if not whole:
        _leave(context, error, task)
    everybody.raise_on_all(error, "serving")
    return STOPPED


def _leave(context: Context, error: Exception | None, task: AuditedCommand) -> NoReturn:
    """End this process where ranks are lost: MPI cannot be left in order."""
    task.journal.close()
    if error is not None:
        logger.error(str(wrap(error, "serving")))
    if not context.is_root:
        time.sleep(HEAD_START)  # the status of rank 0 is that of the job
    sys.stdout.flush()
    os._exit(STOPPED if error is None else 1)


def _form_groups(context: Context, parallel: str) -> tuple[Context, ModelGroup | None]:
    """Let the ranks behind the first have models together. Collective.

    Returns:
        The first rank and those that lead a group; the group of this rank.
    """
    with context.fail_together("reading the command line"):
        config = read_sizes(parallel)
        size = math.prod(config.sizes.values())
        if context.size < 2 or (context.size - 1) % size:
            counts = [1 + size * groups for groups in (1, 2, 3)]
            raise ConfigError(
                f"{context.size} rank(s) are not one for the clients, and groups of {size}",
                option="--parallel",
                remedy=f"start {', '.join(map(str, counts))} or more ranks",
            )
    behind = context.select(int(context.rank > 0))
    group = ModelGroup(behind, config) if context.rank else None
    return context.select(int(group is not None and not group.is_lead)), group


def _run_root(
    context: Context,
    connections: list[RankConnection],
    options: Options,
    settings: Settings,
    task: AuditedCommand,
) -> tuple[bool, Exception | None]:
    """Rank 0.

    Returns:
        Whether all ranks are still there, and the error that has ended the server.
    """
    transport: Transport = MpiTransport(connections) if connections else ThreadTransport(context)
    loop = load_extra("uvloop", "serving").new_event_loop
    error = None
    try:
        with asyncio.Runner(loop_factory=loop) as runner:
            runner.run(_run(transport, options, settings, task))
    except Exception as caught:
        error = caught
    return transport.whole, error


async def _run(
    transport: Transport, options: Options, settings: Settings, task: AuditedCommand
) -> None:
    """Load the models, and serve."""
    stop = asyncio.Event()
    for number in (*SIGNALS, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    dispatcher = Dispatcher(settings.server, transport)
    try:
        control = control_access(settings.security, task.tell)
        repository = Repository(options.load, dispatcher, options.backend, task)
        repository.writes_files = options.channel is not None
        for name in settings.models:
            await repository.load(name)
        await _listen(Server(repository, dispatcher, control.access), options, control, stop)
        repository.tell_counts()
    finally:
        dispatcher.close()


async def _listen(
    server: Server, options: Options, control: AccessControl, stop: asyncio.Event
) -> None:
    """Answer clients until `stop`, then drain."""
    tls = control.tls
    http, listener = _http_server(server, options, tls.context if tls else None)
    try:
        address = Address(options.host, options.grpc_port).text
        rpc, grpc_port = make_server(server, address, tls.credentials if tls else None)
    except RuntimeError as error:
        raise _in_use(options, "--grpc-port") from error
    await rpc.start()
    serving = asyncio.create_task(http.serve(sockets=[listener]))
    http_port = listener.getsockname()[1]
    settle()
    models = list(server.repository.settings.models)
    secure = "s" if tls else ""
    rest, grpc = (Address(options.host, port).text for port in (http_port, grpc_port))
    print(
        f"serving {', '.join(models)} on http{secure}://{rest} and grpc{secure}://{grpc}",
        flush=True,
    )
    waiting = asyncio.create_task(stop.wait())
    counting = asyncio.create_task(_tell_counts(server))
    found = endpoint.describe_endpoint(
        options.host,
        http_port,
        grpc_port,
        models,
        tls.fingerprint if tls else "",
        control.token_file,
    )
    with endpoint.announced(found, options.path, options.endpoint) as announce:
        renewing = asyncio.create_task(_follow(control, announce))
        async with serve_files(server, options.channel):
            await asyncio.wait((waiting, serving), return_when=asyncio.FIRST_COMPLETED)
        renewing.cancel()
    counting.cancel()
    logger.notice("stopping: no new requests are taken, those that wait are answered")
    if not await server.drain():
        logger.error("some requests were not answered within server.drain_timeout")
    await rpc.stop(1.0)
    http.should_exit = True
    await serving


async def _follow(control: AccessControl, announce: Callable[[str], None]) -> None:
    """Take up renewed roots and certificates, where there are any."""
    if control.tls is not None:
        from mpidl.serving.access.secured import follow_renewals

        await follow_renewals(control.tls, announce)


async def _tell_counts(server: Server) -> None:
    """Tell the audit log now and then how much was answered; a full disk may have room again."""
    while True:
        await asyncio.sleep(COUNTING)
        try:
            server.repository.tell_counts()
        except MpidlError as error:
            logger.error(f"{error}\nanswers are counted on, and told in {COUNTING:.0f} s")


def _http_server(
    server: Server, options: Options, context: ssl.SSLContext | None
) -> tuple[Any, socket.socket]:
    """The server of REST, and its socket."""
    uvicorn = load_extra("uvicorn", "serving over REST")
    try:
        listener = socket.create_server(
            (options.host, options.http_port),
            family=socket.AF_INET6 if ":" in options.host else socket.AF_INET,
            backlog=1024,
        )
    except OSError as error:
        raise _in_use(options, "--http-port") from error
    config = uvicorn.Config(
        Application(server),
        http=make_protocol(server.settings.body_timeout),
        ws="none",
        lifespan="off",
        log_level="warning",
        access_log=False,
        server_header=False,
        proxy_headers=False,  # anybody on this machine could name another address
        limit_concurrency=CONNECTIONS,
        timeout_graceful_shutdown=2,
    )
    config.load()
    config.ssl = context
    made = uvicorn.Server(config)
    made.capture_signals = nullcontext  # signals are ours
    return made, listener


def _in_use(options: Options, setting: str) -> PlatformError:
    return PlatformError(
        f"cannot listen on {options.host}",
        option=setting,
        remedy=f"choose another {setting}, or 0 for any that is free; or correct --host",
    )
