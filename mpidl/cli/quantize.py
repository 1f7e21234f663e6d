"""Quantize a model for inference, and print its accuracy and speed before and after.

Batch norms are folded into convolutions, and weight matrices are stored as int8. 'mpidl predict'
and 'mpidl evaluate' accept the output file in place of a run.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from mpidl.base.files import check_folder, refuse_existing
from mpidl.base.log import logger
from mpidl.cli.arguments import BackendName, Checkpoint, Plaintext, Recipients
from mpidl.cli.command import Command, Duty, Flag, JsonObject
from mpidl.comm.context import Context, init
from mpidl.data.custom.names import is_custom_dataset
from mpidl.errors import ConfigError
from mpidl.options import Positive, Share

if TYPE_CHECKING:
    from mpidl.checkpoint import QuantizedStorage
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
            weights but computes in float32, as a PyTorch module always does; "none" disables int8.
        storage: Storage dtype of the parameters that are not int8; they are loaded as float32.
        prune: Magnitude pruning: set this fraction of each weight matrix to zero.
        fold: Fold batch norms into convolutions.
        data: A dataset, or raw files as for 'mpidl shard' (default: the run's validation set, else
            its test set). They may also follow the model, without --data.
        batch: Batch size for the speed measurement.
        overwrite: Replace an existing file.
    """

    ACCESS = Duty(("checkpoint",), right="export", writes="out", data=("data",), ranks=True)
    ALSO_POSITIONAL = "data"

    checkpoint: Checkpoint
    out: Path
    mode: Literal["dynamic", "weight_only", "none"] = "dynamic"
    storage: Literal["float32", "float16", "bfloat16"] = "float32"
    prune: Annotated[Share, Flag(metavar="FRACTION")] = 0.0
    fold: bool = True
    data: tuple[Path, ...] = ()
    batch: Positive = 64
    overwrite: bool = False
    backend: BackendName = "auto"
    seal_for: Recipients = ()
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        """Quantize the model and compare it with the original. Collective."""
        from mpidl.importers.opener.file import find_results
        from mpidl.inference.inputs.entrance import ModelOpener
        from mpidl.inference.predict import Predictor

        context = init()
        context.on_root(lambda: _check(self), "checking the options")
        before = Predictor(self.checkpoint, context, backend=self.backend)
        source = Predictor(self.checkpoint, context, backend="numpy")
        self.audit.add_model(before.loaded.files)
        with context.fail_together("choosing the data"):
            if source.processor is not None:
                raise _hugging_face_error(self.checkpoint)
            name = _choose_data(self, source)
        with ModelOpener(before.spec, context).opening(self.data or [Path(name)]) as paths:
            first = paths[0] if find_results(paths[0]) else name
            return self._compare(before, source, [first, *paths[1:]], context)

    def _compare(
        self, before: Predictor, source: Predictor, data: Sequence[str | Path], context: Context
    ) -> JsonObject:
        """Quantize `source`, and compare the result with `before` on some data. Collective."""
        from mpidl.inference.predict import Predictor
        from mpidl.inference.quantization.quantize import Recipe, measure, quantize, score

        # Score first, so that unsuitable data fails before an existing file is replaced.
        folder, *others = data
        scores = [score(before, folder, context, others)]
        recipe = Recipe(self.mode, self.storage, self.fold, self.prune)
        storage = quantize(source, recipe, self.out, context)
        after = Predictor(self.out, context, backend=self.backend)
        scores.append(score(after, folder, context, others))
        speeds: list[float | None] = [None, None]  # a custom step has no forward pass to time
        if not source.is_custom:
            speeds = [*measure((before, after), folder, self.batch, context)]
        speedup = speeds[1] / speeds[0] if speeds[0] and speeds[1] else None
        with context.fail_together("generating text"):
            generation = (
                _measure_generation(before, after, folder) if before.task.gives_tokens else {}
            )
        frozen = source.model.parameters.external
        frozen_bytes = sum(value.nbytes for value in frozen.values.values()) if frozen else 0
        frozen_bytes += source.model.parameters.state.nbytes if source.meta.frozen else 0
        sizes = [before.model.parameters.count * 4 + frozen_bytes, self.out.stat().st_size]
        result = {
            "out": str(self.out),
            "int8": list(storage.names),
            "folded": storage.folded,
            "before": scores[0].record() | {"samples_per_second": speeds[0], "bytes": sizes[0]},
            "after": scores[1].record() | {"samples_per_second": speeds[1], "bytes": sizes[1]},
            "speedup": speedup,
            "texts": generation,
        }
        if context.is_root:
            _warn_of_unchanged(self, storage, source)
        if context.is_root and not self.json:
            _print(scores, speeds, sizes)
            print(f"speed x {speedup:.2f}; " if speedup else "", f"written to {self.out}", sep="")
            print(_describe_savings(storage, after, sizes, speedup))
            for name, (perplexity, rate) in generation.items():
                print(f"generation, {name}: perplexity {perplexity:.4g}; {rate:,.0f} tokens/s")
        return result


def _choose_data(args: QuantizeCommand, source: Predictor) -> str:

    folder = next(map(str, args.data or source.config.data.held_out.values()), None)
    if source.meta.quantized is not None:
        what = "is quantized already"
        remedy = "name the original run, from which this model was made"
    elif folder is None:
        what = "the run has no test data and no validation data"
        remedy = "name a dataset with --data"
    elif is_custom_dataset(folder) and not source.is_custom:
        what = f"quantization needs stored samples, but {folder} is a custom dataset"
        remedy = "store it with 'mpidl shard', and name the result with --data"
    else:
        return folder
    raise ConfigError(what, file=args.checkpoint, remedy=remedy)


def _measure_generation(
    before: Predictor, after: Predictor, folder: str | Path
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
    """Validate the model's name and the output path before any work is done."""
    from mpidl.inference.source import is_pretrained

    if is_pretrained(args.checkpoint):
        raise _hugging_face_error(args.checkpoint)
    if args.out.suffix != SUFFIX:
        remedy = f"name a file {args.out.with_suffix(SUFFIX).name}"
        what = f"unknown suffix {args.out.suffix!r}"
        raise ConfigError(what, file=args.out, option="--out", remedy=remedy)
    check_folder(args.out)
    refuse_existing(args.out, overwrite=args.overwrite)


def _hugging_face_error(name: Path) -> ConfigError:
    return ConfigError(
        "cannot quantize a Hugging Face model or its fine-tuning run",
        file=name,
        remedy="give 'mpidl generate' or 'mpidl init --lora' a quantized checkpoint (bitsandbytes, "
        "AWQ, GPTQ, FP8), which also saves memory. The Hub has many, and transformers can write "
        "one from the folder of 'mpidl export --merge'",
    )


def _warn_of_unchanged(args: QuantizeCommand, storage: QuantizedStorage, source: Predictor) -> None:
    """Warn of a request that has had no effect, and of frozen weights, which stay as they are."""
    reason = "the model has no trainable linear or convolutional layer with at least 9 inputs"
    if not (storage.names or storage.folded or storage.pruned or storage.storage != "float32"):
        reason = "see --mode" if args.mode == "none" and not args.prune else reason
        logger.warning(f"nothing was changed, so {args.out} is a copy of the weights: {reason}")
    elif args.mode != "none" and not storage.names:
        logger.warning(f"nothing was quantized to int8: {reason}")
    elif args.prune and not storage.pruned:
        logger.warning(f"nothing was pruned: --prune {args.prune} selects no weight of any matrix")
    elif storage.names and (source.meta.external or source.meta.frozen):
        logger.warning("frozen weights were not quantized")


def _describe_savings(
    storage: QuantizedStorage, after: Predictor, sizes: list[int], speedup: float | None
) -> str:
    """Name what the new file saves: storage, memory or time."""
    saved = 1 - sizes[1] / sizes[0]
    lines = [f"storage: {saved:.0%} saved" if saved >= 0.01 else "storage: none saved"]
    lines.append("memory: none saved, since the weights are loaded as floats")
    uses_int8 = storage.names and storage.mode == "dynamic" and after.ops.name == "numpy"
    if not (uses_int8 or storage.folded):
        lines.append("time: none saved, since the matmuls are dense and in floats")
    elif speedup is not None and speedup > 1:
        lines.append(f"time: {1 - 1 / speedup:.0%} saved on this processor")
    else:
        lines.append("time: none saved on this processor")
    return "; ".join(lines)


def _print(scores: list[Evaluation], speeds: list[float | None], sizes: list[int]) -> None:
    for name, result, speed, size in zip(("before", "after"), scores, speeds, sizes, strict=True):
        rate = f"{speed:,.0f} samples/s; " if speed else ""
        print(f"{name}: {result.describe()}; {rate}{size / 2**20:.2f} MiB")
