"""Quantize a model for inference, and print its accuracy and speed before and after.

Batch norms are folded into convolutions, and weight matrices are stored as int8. 'mpidl predict'
and 'mpidl evaluate' accept the output file in place of a run.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from mpidl.cli.arguments import BackendName, Checkpoint, Plaintext, Recipients
from mpidl.cli.command import Command, Duty, Flag, JsonObject
from mpidl.comm.context import init
from mpidl.data.custom.names import is_custom_dataset
from mpidl.errors import ConfigError
from mpidl.files import check_folder, refuse_existing
from mpidl.options import Positive, Share

if TYPE_CHECKING:
    from mpidl.generation.measure import Contender
    from mpidl.inference.predict import Predictor
    from mpidl.task import Evaluation

SUFFIX = ".h5"
WINDOWS = 32  # number of token windows on which perplexity is measured


class QuantizeCommand(Command, frozen=True):
    """Options of `mpidl quantize`.

    Attributes:
        out: The file to write (.h5).
        mode: "dynamic" runs matmuls on int8 weights and activations; "weight_only" stores int8
            weights but computes in float32; "none" disables int8.
        storage: Storage dtype of the parameters that are not int8; they are loaded as float32.
        prune: Magnitude pruning: set this fraction of each weight matrix to zero.
        fold: Fold batch norms into convolutions.
        data: A dataset or a raw file (default: the run's validation set, else its test set).
        batch: Batch size for the speed measurement.
        overwrite: Replace an existing file.
    """

    ACCESS = Duty(("checkpoint",), right="export", writes="out", ranks=True)

    checkpoint: Checkpoint
    out: Path
    mode: Literal["dynamic", "weight_only", "none"] = "dynamic"
    storage: Literal["float32", "float16", "bfloat16"] = "float32"
    prune: Annotated[Share, Flag(metavar="FRACTION")] = 0.0
    fold: bool = True
    data: str | None = None
    batch: Positive = 64
    overwrite: bool = False
    backend: BackendName = "auto"
    seal_for: Recipients = ()
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        """Quantize the model and compare it with the original. Collective."""
        from mpidl.inference.predict import Predictor
        from mpidl.inference.quantization.quantize import Recipe, measure, quantize, score

        context = init()
        context.on_root(lambda: _check(self), "checking the options")
        before = Predictor(self.checkpoint, context, backend=self.backend)
        source = Predictor(self.checkpoint, context, backend="numpy")
        self.audit.add_model(before.loaded.files)
        with context.fail_together("choosing the data"):
            source.reject_custom("quantize")
            folder = _choose_data(self, source)
        # Score first, so that unsuitable data fails before an existing file is replaced.
        scores = [score(before, folder, context)]
        recipe = Recipe(self.mode, self.storage, self.fold, self.prune)
        storage = quantize(source, recipe, self.out, context)
        after = Predictor(self.out, context, backend=self.backend)
        scores.append(score(after, folder, context))
        speeds = measure((before, after), folder, self.batch, context)
        with context.fail_together("generating text"):
            generation = (
                _measure_generation(before, after, folder) if before.task.gives_tokens else {}
            )
        sizes = [before.model.parameters.count * 4, self.out.stat().st_size]
        result = {
            "out": str(self.out),
            "int8": list(storage.names),
            "folded": storage.folded,
            "before": scores[0].record() | {"samples_per_second": speeds[0], "bytes": sizes[0]},
            "after": scores[1].record() | {"samples_per_second": speeds[1], "bytes": sizes[1]},
            "speedup": speeds[1] / speeds[0],
            "texts": generation,
        }
        if context.is_root and not self.json:
            _print(self.out, scores, speeds, sizes)
            for name, (perplexity, rate) in generation.items():
                print(f"generation, {name}: perplexity {perplexity:.4g}; {rate:,.0f} tokens/s")
        return result


def _choose_data(args: QuantizeCommand, source: Predictor) -> str:

    folder = args.data or next(iter(source.config.data.held_out.values()), None)
    if source.meta.quantized is not None:
        what = "is quantized already"
        remedy = "name the original run, from which this model was made"
    elif folder is None:
        what = "the run has no test data and no validation data"
        remedy = "name a dataset with --data"
    elif is_custom_dataset(folder):
        what = f"quantization needs stored samples, but {folder} is a custom dataset"
        remedy = "store it with 'mpidl shard', and name the result with --data"
    else:
        return folder
    raise ConfigError(what, file=args.checkpoint, remedy=remedy)


def _measure_generation(
    before: Predictor, after: Predictor, folder: str
) -> dict[str, tuple[float, float]]:
    """Return the perplexity and generation speed (tokens/s) of each model variant.

    The result is empty if the model does not support autoregressive generation.
    """
    import numpy as np

    from mpidl.generation.engine import Engine
    from mpidl.generation.measure import perplexity, tokens_per_second
    from mpidl.inference.quantization.quantize import first_samples

    try:
        Engine(before.model)
    except ConfigError:
        return {}
    (field,) = before.spec.features
    windows = first_samples(before, folder, WINDOWS)[field.name].astype(np.int64)
    variants: dict[str, Contender] = {
        "before": (before.model, "float"),
        "after": (after.model, "float"),
        "after, int8 cache": (after.model, "int8"),
    }
    rates = tokens_per_second(list(variants.values()), windows[0, :4].tolist())
    perplexities = [perplexity(model, windows, cache) for model, cache in variants.values()]
    return dict(zip(variants, zip(perplexities, rates, strict=True), strict=True))


def _check(args: QuantizeCommand) -> None:
    """Validate the output path before any work is done."""
    if args.out.suffix != SUFFIX:
        remedy = f"name a file {args.out.with_suffix(SUFFIX).name}"
        what = f"unknown suffix {args.out.suffix!r}"
        raise ConfigError(what, file=args.out, option="--out", remedy=remedy)
    check_folder(args.out)
    refuse_existing(args.out, overwrite=args.overwrite)


def _print(out: Path, scores: list[Evaluation], speeds: list[float], sizes: list[int]) -> None:
    for name, result, speed, size in zip(("before", "after"), scores, speeds, sizes, strict=True):
        print(f"{name}: {result.describe()}; {speed:,.0f} samples/s; {size / 2**20:.2f} MiB")
    print(f"speed x {speeds[1] / speeds[0]:.2f}; written to {out}")
