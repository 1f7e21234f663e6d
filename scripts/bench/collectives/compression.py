"""Convergence and bytes of compressed exchange.

mpirun -n 2 python scripts/bench/collectives/compression.py

Trains the sample CNN (examples/fashion-mnist/cnn.toml) once with each compressor, with the same
data, order and initial parameters, and prints test accuracy, test loss, and the gradient bytes that
a rank has sent.
"""

from __future__ import annotations

import argparse

import mpidl  # noqa: F401  (MPI before anything else)
from mpidl.comm.context import Context, init
from mpidl.compression import COMPRESSORS
from mpidl.config import load_config
from mpidl.observe.table import markdown_table
from mpidl.train.trainer import Trainer, default_observers


def train(name: str, epochs: int, context: Context) -> dict[str, object]:
    settings = [
        f"sync.compression.name={name}",
        f"train.epochs={epochs}",
        f"train.output=runs/compression-{name}",
    ]
    config = load_config("examples/fashion-mnist/cnn.toml", settings)
    observers = default_observers(config, context, quiet=True)
    trainer = Trainer(config, context, observers=observers)
    trainer.prepare(overwrite=True)
    result = trainer.run()
    trainer.close()
    length = trainer.parts.model.parameters.length
    uncompressed = 8 * (context.size - 1) / context.size * length * result.steps
    sent = trainer.parts.strategy.report_sent()
    return {
        "compression": name,
        "accuracy": f"{100 * result.quality.metrics['accuracy']:.1f} %",
        "loss": result.quality.loss,
        "compression ratio": uncompressed / sent if sent else 1.0,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--names", default=",".join(("none", *COMPRESSORS)))
    args = parser.parse_args()
    context = init()
    rows = [train(name, args.epochs, context) for name in args.names.split(",")]
    if context.is_root:
        print(markdown_table(rows))


if __name__ == "__main__":
    main()
