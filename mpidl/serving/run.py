"""Starts, runs and stops a server. Rank 0 handles clients; the other ranks run the models."""

from __future__ import annotations

import asyncio
import math
import os
import shlex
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

from mpidl.adapter.memory import keep_memory
from mpidl.base.extras import load_extra
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.comm.signals import SIGNALS
from mpidl.errors import STOPPED, ConfigError, MpidlError, PlatformError, wrap
from mpidl.inference.model_group import ModelGroup, read_sizes
from mpidl.inference.source import ModelOptions
from mpidl.launch.supervisor.notes import note_chunk, note_failure
from mpidl.serving.access.rules import AccessControl, OpenAccess
from mpidl.serving.access.tls import refuse_old_tls
from mpidl.serving.access.token import header_file, read_supplied_token, require_token
from mpidl.serving.client.rest import Address
from mpidl.serving.endpoints.channel import serve_files
from mpidl.serving.endpoints.grpc import make_server
from mpidl.serving.endpoints.http import Application
from mpidl.serving.endpoints.http_access import make_protocol
from mpidl.serving.endpoints.openai_api import embeds_text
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
NICENESS = 10  # of worker ranks, so that rank 0 has priority on shared cores
HEAD_START = 2.0  # seconds for rank 0 to print its error before a worker's exit ends the job
COUNTING = 60.0  # seconds between counts of answers in the audit log
STABLE = 60.0  # seconds after which a server without requests counts as started
KEEP_ALIVE = 600  # seconds for which a REST connection may be idle between requests
SWITCH = 2e-4  # seconds: a thread that computes must not wait long for the event loop


class Options(msgspec.Struct, frozen=True):
    """The command-line options of a server.

    Attributes:
        path: A models.toml, or a single model.
        host: The address to listen on.
        http_port: The REST port; 0 selects a free port.
        grpc_port: The gRPC port; 0 selects a free port.
        backend: The compute backend of the workers.
        identity: The server's identity; if set, it overrides the identity in models.toml.
        endpoint: Path of the endpoint file; by default endpoint.json next to the model.
        channel: A folder for file-based requests, or None.
        parallel: The model-parallel layout (see `mpidl.inference.model_group`); "" loads whole
            models on each rank.
        model: The options for loading a single model.
        token: A token file; if set, it overrides `token_file` in models.toml.
        no_auth: Whether to serve every user of this machine, without a token.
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
    model: ModelOptions = ModelOptions()
    token: Path | None = None
    no_auth: bool = False

    def load(self) -> Settings:
        """Read the settings.

        Raises:
            ConfigError: They are invalid, or would expose an unencrypted server to the network.
        """
        settings = load_settings(self.path, self.model)
        security = msgspec.structs.replace(
            settings.security,
            identity=self.identity or settings.security.identity,
            token_file=str(self.token or settings.security.token_file),
        )
        if self.no_auth and (security.identity or security.token_file):
            what = "cannot be combined with an identity or a token"
            raise ConfigError(what, option="--no-auth", remedy="omit one of them")
        if not security.identity and not endpoint.is_loopback(self.host):
            raise ConfigError(
                f"{self.host!r} can be reached from other machines, and a server without an "
                "identity does not encrypt: anybody on the network could read its token and "
                "its requests",
                option="--host",
                remedy="use 127.0.0.1 and an SSH tunnel (ssh -L), or give the server an identity "
                "(--identity, docs/reference/serving.md)",
            )
        return msgspec.structs.replace(settings, security=security)


def serve(context: Context, options: Options, task: AuditedCommand) -> int:
    """Serve until a stop signal arrives, and return the exit status. Collective.

    Args:
        task: Receives the audit records about models and clients.

    Raises:
        MpidlError: The settings are invalid, or a model cannot be loaded.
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
            signal.signal(number, signal.SIG_IGN)  # rank 0 decides when to stop
    everybody, group = context, None
    if options.parallel:
        context, group = _form_groups(context, options.parallel)
    if group is not None and not group.is_lead:
        group.follow()
        everybody.raise_on_all(None, "serving")
        return STOPPED
    connections = connect_ranks(context)
    keep_memory()  # the page faults of new buffers cost more than copying a tensor
    if settings is None:
        os.nice(NICENESS)
        whole = answer_messages(context, connections[0], group)
    else:
        sys.setswitchinterval(SWITCH)
        whole, error = _run_root(context, connections, options, settings, task)
    if not whole:
        _exit_now(context, error, task)
    everybody.raise_on_all(error, "serving")
    return STOPPED


def _exit_now(context: Context, error: Exception | None, task: AuditedCommand) -> NoReturn:
    """Exit without MPI_Finalize, which cannot complete after ranks were lost."""
    task.journal.close()
    if error is not None:
        note_failure(error)
        logger.error(str(wrap(error, "serving")))
    if not context.is_root:
        time.sleep(HEAD_START)  # the job should exit with rank 0's status
    sys.stdout.flush()
    os._exit(STOPPED if error is None else 1)


def _form_groups(context: Context, parallel: str) -> tuple[Context, ModelGroup | None]:
    """Partition the worker ranks into model-parallel groups. Collective.

    Returns:
        The context of rank 0 and the group leaders, and this rank's group (None on rank 0).
    """
    with context.fail_together("reading the command line"):
        config = read_sizes(parallel)
        size = math.prod(config.sizes.values())
        if context.size < 2 or (context.size - 1) % size:
            counts = [1 + size * groups for groups in (1, 2, 3)]
            raise ConfigError(
                f"{context.size} rank(s) cannot form one front-end rank plus groups of {size} "
                "model-parallel workers",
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
    """Run the front end; return whether all ranks are still alive, and the fatal error if any."""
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
    """Load the models and serve them."""
    stop = asyncio.Event()
    for number in (*SIGNALS, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    dispatcher = Dispatcher(settings.server, transport)
    try:
        security, control = settings.security, AccessControl(OpenAccess())
        if security.identity:
            load_extra("cryptography", "serving with certificates")
            from mpidl.serving.access.secured import open_secured

            control = open_secured(security, task.tell)
        elif security.token_file:
            read_supplied_token(Path(security.token_file))  # fail before the models load
        repository = Repository(options.load, dispatcher, options.backend, task)
        repository.writes_files = options.channel is not None
        await repository.load_all()
        place = options.endpoint or _choose_endpoint(repository, options.path)
        if not (security.identity or options.no_auth):
            control = require_token(place, security.token_file)
            header = shlex.quote(f"@{header_file(place)}")
            logger.notice(f"clients need the token in {control.token_file} (curl -H {header})")
        server = Server(repository, dispatcher, control.access)
        outage = asyncio.create_task(server.health.wait_for_outage())
        outage.add_done_callback(lambda _: stop.set())
        await _listen(server, options, control, place, stop)
        repository.tell_counts()
        if outage.done():
            raise outage.result()
        note_chunk()  # an idle server is requeued too
    finally:
        dispatcher.close()


async def _listen(
    server: Server, options: Options, control: AccessControl, place: Path, stop: asyncio.Event
) -> None:
    """Serve clients until `stop` is set, then drain the requests. `place` is the endpoint file."""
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
    counting = asyncio.create_task(_audit_counts(server))
    noting = asyncio.create_task(_note_service(server))
    location = endpoint.describe_endpoint(
        options.host,
        http_port,
        grpc_port,
        models,
        tls.fingerprint if tls else "",
        control.token_file,
        server.instance,
    )
    if any(v.about.context or embeds_text(v) for v in server.repository.versions()):
        logger.notice(f"for OpenAI clients: {_client_variables(location)}")
    with endpoint.announced(location, place) as announce:
        renewing = asyncio.create_task(_reload_tls(control, announce))
        async with serve_files(server, options.channel):
            await asyncio.wait((waiting, serving), return_when=asyncio.FIRST_COMPLETED)
        renewing.cancel()
    counting.cancel()
    noting.cancel()
    logger.notice("stopping: no new requests are taken, those that wait are answered")
    if not await server.drain():
        logger.error("some requests were not answered within server.drain_timeout")
    await rpc.stop(1.0)
    http.should_exit = True
    await serving


def _choose_endpoint(repository: Repository, served: Path) -> Path:
    """Return the default path of endpoint.json: beside the model if possible, or else in the cwd.

    In the folder of a Hugging Face model, the file would count as one of the model's files.
    """
    is_pretrained = any(Path(v.about.file).is_dir() for v in repository.versions())
    is_local = served.is_file() or (served.is_dir() and not is_pretrained)
    for path in [endpoint.place_of(served)] * is_local + [Path.cwd() / endpoint.FILE]:
        if os.access(path.parent, os.W_OK):
            return path
    raise ConfigError(
        f"cannot write {endpoint.FILE} beside the model or in the working directory",
        option="--endpoint",
        remedy="name a file in a folder of your own: --endpoint ~/endpoint.json",
    )


def _client_variables(location: endpoint.Endpoint) -> str:
    """Return the shell command that points the `openai` package at this server."""
    host = location.host if location.address in endpoint.EVERYWHERE else location.address
    url = f"{Address(host, location.http_port).text}/v1"
    key = f'"$(cat {shlex.quote(location.token_file or "YOUR_TOKEN_FILE")})"'
    if not location.fingerprint:
        key = key if location.token_file else "unused"
        return f"export OPENAI_BASE_URL={shlex.quote(f'http://{url}')} OPENAI_API_KEY={key}"
    from mpidl.security.identity.keystore import site_folder

    return (
        f"export OPENAI_BASE_URL={shlex.quote(f'https://{url}')} OPENAI_API_KEY={key} "
        f"SSL_CERT_FILE={shlex.quote(str(site_folder().absolute() / 'root.pem'))}"
    )


async def _reload_tls(control: AccessControl, announce: Callable[[str], None]) -> None:
    """Reload renewed TLS certificates and roots, if the server uses TLS."""
    if control.tls is not None:
        from mpidl.serving.access.secured import follow_renewals

        await follow_renewals(control.tls, announce)


async def _note_service(server: Server) -> None:
    """Report progress to a job's supervisor, which does not restart a server forever without it."""
    while time.time() < server.started + STABLE:
        if any(version.stats.success.count for version in server.repository.versions()):
            break
        await asyncio.sleep(0.2)
    note_chunk()


async def _audit_counts(server: Server) -> None:
    """Periodically write request counts to the audit log; a failed write is retried later."""
    while True:
        await asyncio.sleep(COUNTING)
        try:
            server.repository.tell_counts()
        except MpidlError as error:
            logger.error(f"{error}\nrequests are still counted; retrying in {COUNTING:.0f} s")


def _http_server(
    server: Server, options: Options, context: ssl.SSLContext | None
) -> tuple[Any, socket.socket]:
    """Create the REST server and its listening socket."""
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
        proxy_headers=False,  # any local user could spoof X-Forwarded-For
        limit_concurrency=CONNECTIONS,
        timeout_keep_alive=KEEP_ALIVE,
        timeout_graceful_shutdown=2,
    )
    config.load()
    config.ssl = context
    http = uvicorn.Server(config)
    http.capture_signals = nullcontext  # `_run` handles the signals
    return http, listener


def _in_use(options: Options, setting: str) -> PlatformError:
    return PlatformError(
        f"cannot listen on {options.host}",
        option=setting,
        remedy=f"choose another {setting}, or 0 for a free port; or correct --host",
    )
