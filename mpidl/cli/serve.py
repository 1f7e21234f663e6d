"""Serve trained models: the Open Inference Protocol (KServe, Triton) over gRPC and REST.

Rank 0 speaks to clients and makes batches of their requests, which the other ranks compute. SIGTERM
or SIGUSR1: requests that wait are answered, new ones are refused.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.cli.arguments import BackendName, ModelRanks, Plaintext, whole
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm.context import init

PORT = whole(0, (1 << 16) - 1)


class ServeCommand(Command, frozen=True):
    """Options of `mpidl serve`.

    Attributes:
        models: A models.toml (docs/how-to/serving.md), a run folder or a checkpoint.
        host: Address to listen on.
        http_port: Port of REST; 0: any.
        grpc_port: Port of gRPC; 0: any.
        identity: Name of the server, for TLS; clients then say who they are
            (docs/how-to/serving.md).
        endpoint: File to write for 'mpidl query' (default: endpoint.json beside the model).
        channel: Also answer requests that come as files (docs/how-to/serving.md).
    """

    DUTY = Duty(("models",), ranks=True)

    models: Annotated[Path, Positional()]
    host: str = "127.0.0.1"
    http_port: Annotated[int, Flag(read=PORT)] = 8000
    grpc_port: Annotated[int, Flag(read=PORT)] = 8001
    identity: Annotated[str, Flag(metavar="NAME")] = ""
    endpoint: Annotated[Path | None, Flag(metavar="FILE")] = None
    channel: Annotated[Path | None, Flag(metavar="FOLDER")] = None
    parallel: ModelRanks = ""
    backend: BackendName = "auto"
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        """Serve until a signal. Collective."""
        from mpidl.serving.run import Options, serve

        options = Options(
            self.models,
            self.host,
            self.http_port,
            self.grpc_port,
            self.backend,
            self.identity,
            self.endpoint,
            self.channel,
            self.parallel,
        )
        return {"status": serve(init(), options, self.audit)}
