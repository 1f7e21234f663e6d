"""Show the layers, parameters, FLOPs and memory of a model. Needs no data and no MPI."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional
from mpidl.errors import ConfigError
from mpidl.models import MODELS

if TYPE_CHECKING:
    from mpidl.models.summary import Row, Totals

MIB = 1 << 20
LARGEST = 1 << 40
Count = Annotated[int, Meta(ge=1, le=LARGEST)]


class SummaryCommand(Command, frozen=True):
    """Options of `mpidl summary`.

    Attributes:
        model: A run's TOML file, or the name of a built-in model.
        input: Shape of one sample: 28,28,1 or, for tokens, 128.
        classes: Number of classes or output fields, or the vocabulary size.
        batch: Batch size per rank, for the memory and FLOP estimates.
        set: An option of the model, as in size=tiny.
    """

    ACCESS = NOTHING

    model: Annotated[str, Positional(known=MODELS)]
    input: Annotated[str, Flag(metavar="SHAPE")]
    classes: Count = 10
    batch: Count = 32
    set: Annotated[tuple[str, ...], Flag(metavar="OPTION=VALUE")] = ()

    def run(self) -> JsonObject:
        from mpidl.assembly.build import build_model
        from mpidl.backend.numpy_ops import NumpyOps
        from mpidl.config import read_model
        from mpidl.models.summary import sum_rows, summarize

        shape = _read_shape(self.input)
        config = read_model(self.model, self.set)
        rows = list(summarize(build_model(config, shape, self.classes, NumpyOps())))
        totals = sum_rows(rows)
        training = {
            "flops": totals.training_flops(self.batch),
            "memory_mib": totals.memory(self.batch, 1) / MIB,
        }
        if not self.json:
            print_table(rows, totals)
            print(
                f"a training step of {self.batch} samples: {training['flops'] / 1e9:,.1f} GFLOP, "
                f"about {training['memory_mib']:,.0f} MiB "
                "(parameters, gradients, momentum, activations and their gradients)"
            )
        return {
            "layers": [asdict(row) for row in rows],
            "totals": asdict(totals),
            "training": training,
        }


def print_table(rows: Sequence[Row], totals: Totals) -> None:
    """Print a line for each layer, and their sums."""
    print(f"{'layer':<16}{'output':<20}{'parameters':>14}{'MFLOP/sample':>14}{'KiB/sample':>12}")
    for row in rows:
        output = "x".join(map(str, row.output))
        print(f"{row.name:<16}{output:<20}{_figures(row)}")
    print(f"{'total':<36}{_figures(totals)}")


def _figures(row: Row | Totals) -> str:
    return f"{row.parameters:>14,}{row.flops / 1e6:>14,.2f}{row.activation_bytes / 1024:>12,.1f}"


def _read_shape(text: str) -> tuple[int, ...]:

    try:
        shape = tuple(int(size) for size in text.strip("()").split(",") if size.strip())
    except ValueError:
        shape = ()
    if not shape or min(shape) < 1 or math.prod(shape) > LARGEST:
        raise ConfigError(
            f"{text!r} is not a shape",
            option="--input",
            remedy="write sizes with commas: 28,28,1",
        )
    return shape
