"""Send the samples of a file to a running `mpidl serve`, on this machine or in a SLURM job.

The server is located through the endpoint.json that it writes next to its model. Samples are sent
in batches. Needs no MPI.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.base.files import check_folder, refuse_existing, writing
from mpidl.base.log import logger
from mpidl.cli.arguments import DatasetArguments, OpenFunction, Plaintext, SameUnits, choose_opener
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional
from mpidl.errors import ConfigError
from mpidl.storage import open_output

if TYPE_CHECKING:
    from mpidl.serving.client.query import Arrays, ModelClient
    from mpidl.serving.client.rest import ModelDescription

FILES_WAIT = 60.0  # default response timeout of a file channel, in seconds


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port[:9]) < 1 << 16:
        raise argparse.ArgumentTypeError(f"{text!r} is not HOST:PORT")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds < float("inf"):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds")
    return seconds


class QueryCommand(Command, frozen=True):
    """Options of `mpidl query`.

    Attributes:
        server: A run folder or models.toml that is served, an endpoint.json, or a channel's folder.
        input: Input samples: .npy, .npz, or any file that 'mpidl predict' accepts.
        output: File to write, .npz or .csv (default: a table on stdout).
        overwrite: Replace an existing file.
        model: Name of the model, if the server has several.
        wait: Seconds to wait for the server to start or restart.
        address: REST address to use instead of the one in endpoint.json, such as an SSH tunnel.
        identity: Identity whose client certificate authenticates you to the server.
        token: File with an access token (default: the file that endpoint.json names).
        by_position: Send the values as they are stored, whatever their coordinates or column names.
    """

    ACCESS = NOTHING

    server: Annotated[Path, Positional()]
    input: Annotated[Path, Flag(metavar="FILE")]
    output: Annotated[Path | None, Flag(metavar="FILE")] = None
    overwrite: bool = False
    model: Annotated[str | None, Flag(metavar="NAME")] = None
    wait: Annotated[float, Flag(read=_seconds, metavar="SECONDS")] = 0.0
    address: Annotated[tuple[str, int] | None, Flag(read=_address, metavar="HOST:PORT")] = None
    identity: Annotated[str, Flag(metavar="NAME")] = ""
    token: Annotated[Path | None, Flag(metavar="FILE")] = None
    by_position: bool = False
    same_unit: SameUnits = ()
    opener: OpenFunction = ""
    arguments: DatasetArguments = ()
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        from mpidl.data.schema.plan_options import read_same_units
        from mpidl.inference.results.output import WRITERS, write_csv
        from mpidl.serving.client.query import check_input_file, infer_all, read_model_inputs

        _check(self)
        check_input_file(self.input)
        options: dict[str, Any] = {"by_position": True} if self.by_position else {}
        if self.same_unit:
            options["plan"] = read_same_units(self.same_unit)
        connect, model = _connect(self)
        inputs = read_model_inputs(
            self.input, model, options, choose_opener(self.opener, self.arguments)
        )
        outputs = infer_all(connect, model, inputs)
        samples = len(next(iter(inputs.values()))) if model.max_batch_size else 1
        if self.output.suffix == ".csv" if self.output else not self.json:
            outputs = _to_table(outputs, samples, has_batch_axis=model.max_batch_size > 0)
        result: dict[str, Any] = {"model": model.name, "samples": samples}
        if self.output is not None:
            with writing(self.output), open_output(self.output) as file:
                WRITERS[self.output.suffix](file, outputs)
            if not self.json:
                print(f"outputs of {model.name} for {samples:,} samples written to {self.output}")
            return result | {"output": str(self.output)}
        if self.json:
            return result | {"outputs": {name: array.tolist() for name, array in outputs.items()}}
        write_csv(sys.stdout.buffer, outputs)
        return result


def _connect(args: QueryCommand) -> tuple[Callable[[], ModelClient], ModelDescription]:
    """Return a function that connects to the server, and the description of the model."""
    from mpidl.serving.client.folder import FolderClient, find_channel
    from mpidl.serving.client.following import InferenceClient, choose_model

    if args.address is None and find_channel(args.server, args.wait):
        if args.token or args.identity:
            logger.warning("--token and --identity have no effect: a channel's files are plaintext")
        folder_client = FolderClient(args.server, args.wait or FILES_WAIT)
        models = {model.name: model for model in folder_client.models()}
        name = choose_model(list(models), args.model)
        if name not in models:
            raise folder_client.no_model(name, list(models))
        return partial(FolderClient, args.server, args.wait or FILES_WAIT, name), models[name]
    connect = partial(
        InferenceClient,
        args.server,
        wait=args.wait,
        token=args.token,
        identity=args.identity,
        address=args.address,
    )
    with connect(args.model) as client:
        model = client.describe()
    return partial(connect, model.name), model


def _to_table(outputs: Arrays, samples: int, *, has_batch_axis: bool) -> Arrays:
    """Return outputs with a row for each sample. Raises ConfigError if one has another length."""
    if not has_batch_axis:
        return {name: array[None] for name, array in outputs.items()}
    for name, array in outputs.items():
        if len(array) != samples:
            raise ConfigError(
                f"a table cannot hold the output {name!r}: {len(array)} rows for {samples} samples",
                option="--output",
                remedy="write a .npz file, or add --json",
            )
    return outputs


def _check(args: QueryCommand) -> None:
    """Validate the output path before any request is sent."""
    from mpidl.inference.results.output import WRITERS

    if args.output is None:
        return
    where = str(args.output)
    if args.output.suffix not in WRITERS:
        remedy = f"use one of {', '.join(WRITERS)}"
        raise ConfigError(
            f"unknown suffix {args.output.suffix!r}", file=where, option="--output", remedy=remedy
        )
    check_folder(args.output)
    refuse_existing(args.output, overwrite=args.overwrite, option="--output")
