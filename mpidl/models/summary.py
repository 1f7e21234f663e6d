"""Summary of a model: parameters, floating-point operations and memory of its layers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from mpidl.base.log import logger
from mpidl.nn import Model


@dataclass(frozen=True)
class Row:
    """One layer of a model.

    Attributes:
        name: Name of the layer.
        output: Shape of an output sample.
        flops: Floating-point operations of the forward pass per sample.
        activation_bytes: Activation memory per sample that is kept for the backward pass.
    """

    name: str
    output: tuple[int, ...]
    parameters: int
    flops: float
    activation_bytes: int


def summarize(model: Model) -> Iterator[Row]:
    """Yield one row per top-level layer; nested layers count toward their container."""
    shape, slots = model.input_shape, model.parameters.slots.items()
    for layer in model.layers:
        output = layer.output_shape(shape)
        yield Row(
            layer.name,
            output,
            sum(slot.spec.size for name, slot in slots if name.startswith(f"{layer.name}.")),
            layer.flops(shape),
            layer.activation_elements(shape) * model.parameters.dtype.itemsize,
        )
        shape = output


@dataclass(frozen=True)
class Totals:
    """The sums of all `Row`s of a model."""

    parameters: int
    flops: float
    activation_bytes: int

    def training_flops(self, batch: int) -> float:
        """Return the FLOPs of forward and backward; backward costs twice the forward."""
        return 3 * self.flops * batch

    def memory(self, batch: int, states: int, itemsize: int = 4) -> int:
        """Return the bytes of parameters, gradients, optimizer state and activations.

        Args:
            batch: Number of samples.
            states: Number of buffers of the optimizer (1 for momentum, 2 for Adam).
            itemsize: Bytes per parameter.
        """
        return self.parameters * itemsize * (2 + states) + 2 * self.activation_bytes * batch


def sum_rows(rows: list[Row]) -> Totals:
    """Sum the rows of all layers."""
    return Totals(
        sum(row.parameters for row in rows),
        sum(row.flops for row in rows),
        sum(row.activation_bytes for row in rows),
    )


def say_remarks(model: Model) -> None:
    """Log each layer's notices, and list the parameters that no output depends on."""
    for layer in model.walk():
        if layer.remark:
            logger.info(layer.remark)
        if layer.unused:
            names = ", ".join(layer.unused[:5]) + (", ..." if len(layer.unused) > 5 else "")
            logger.info(
                "no output of the dry run depends on these parameters; unless other samples reach "
                f"them, they are not trained: {names}"
            )
