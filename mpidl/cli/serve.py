"""Serve models with OpenAI's API, and over REST and gRPC with the Open Inference Protocol.

Rank 0 handles clients and batches their requests; the other ranks run the models. On SIGTERM or
SIGUSR1, the server finishes pending requests and rejects new ones.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec.structs import asdict

from mpidl.cli.arguments import BackendName, ModelRanks, Plaintext, whole
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.cli.model_flags import ModelFlags
from mpidl.comm.context import init
from mpidl.errors import MpidlError
from mpidl.inference.source import ModelOptions

if TYPE_CHECKING:
    from mpidl.serving.run import Options

PORT = whole(0, (1 << 16) - 1)


class ServeCommand(Command, frozen=True):
    """Options of `mpidl serve`.

    Attributes:
        models: A run, checkpoint, net.py:Net, Hugging Face folder or hub name, or a models.toml
            (docs/reference/serving.md).
        host: Address to listen on.
        http_port: REST port; 0 picks a free port.
        grpc_port: gRPC port; 0 picks a free port.
        identity: Server identity that enables TLS; clients must then authenticate
            (docs/reference/serving.md).
        token: File with the token that clients must send (default: a random token in
            endpoint.token, beside the endpoint file).
        no_auth: Require no token, so that every user of this machine can use and unload the models.
        endpoint: File to write for 'mpidl query' (default: endpoint.json beside the model).
        channel: Also accept requests as files in this folder (docs/reference/serving.md).
    """

    ACCESS = Duty(("models",), ranks=True)

    models: Annotated[Path, Positional()]
    host: str = "127.0.0.1"
    http_port: Annotated[int, Flag(read=PORT)] = 8000
    grpc_port: Annotated[int, Flag(read=PORT)] = 8001
    identity: Annotated[str, Flag(metavar="NAME")] = ""
    token: Annotated[Path | None, Flag(metavar="FILE")] = None
    no_auth: bool = False
    endpoint: Annotated[Path | None, Flag(metavar="FILE")] = None
    channel: Annotated[Path | None, Flag(metavar="FOLDER")] = None
    parallel: ModelRanks = ""
    backend: BackendName = "auto"
    plaintext: Plaintext = False
    model: ModelFlags = ModelFlags()

    @property
    def audit_signer(self) -> str:
        """Return the server's identity, which also signs its audit log; "" if it has none."""
        with suppress(MpidlError):  # `run` reports it on all ranks
            return self.to_options().load().security.identity
        return self.identity

    def run(self) -> JsonObject:
        """Serve until a signal. Collective."""
        from mpidl.serving.run import serve

        return {"status": serve(init(), self.to_options(), self.audit)}

    def to_options(self) -> Options:
        """Return the options of the server."""
        from mpidl.serving.run import Options

        return Options(
            self.models,
            self.host,
            self.http_port,
            self.grpc_port,
            self.backend,
            self.identity,
            self.endpoint,
            self.channel,
            self.parallel,
            ModelOptions(**asdict(self.model)),
            self.token,
            self.no_auth,
        )
