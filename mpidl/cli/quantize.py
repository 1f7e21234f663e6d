"""Make a smaller and faster model for prediction, and print accuracy and speed before and after.

Batch norms are folded into convolutions; matrices become int8, and with --mode dynamic are
multiplied as such. 'mpidl predict' and 'mpidl evaluate' take the file in place of a run.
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
WINDOWS = 32  # whose perplexity is compared


class QuantizeCommand(Command, frozen=True):
    """Options of `mpidl quantize`.

    Attributes:
        out: The file to write (.h5).
        mode: "dynamic": matrices and their inputs are int8 in products; weight_only: matrices are
            stored as int8, products are float32; none: no int8.
        storage: Type of the parameters that are not int8; they are loaded as float32.
        prune: Set this share of each matrix to 0, the elements of smallest magnitude.
        fold: Fold batch norms into convolutions.
        data: A dataset or a raw file (default: the run's validation set, else its test set).
        batch: Samples of a measured pass.
        overwrite: Replace an existing file.
    """

    DUTY = Duty(("checkpoint",), right="export", writes="out", ranks=True)

    checkpoint: Checkpoint
    out: Path
    mode: Literal["dynamic", "weight_only", "none"] = "dynamic"
    storage: Literal["float32", "float16", "bfloat16"] = "float32"
    prune: Annotated[Share, Flag(metavar="SHARE")] = 0.0
    fold: bool = True
    data: str | None = None
    batch: Positive = 64
    overwrite: bool = False
    backend: BackendName = "auto"
    seal_for: Recipients = ()
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        """Quantize. Collective."""
        from mpidl.inference.predict import Predictor
        from mpidl.inference.quantization.quantize import Recipe, measure, quantize, score

        context = init()
        context.on_root(lambda: _check(self), "checking the options")
        before = Predictor(self.checkpoint, context, backend=self.backend)
        source = Predictor(self.checkpoint, context, backend="numpy")
        self.audit.add_file("model.loaded", before.path)
        with context.fail_together("choosing the data"):
            source.reject_custom("quantize")
            folder = _choose_data(self, source)
        found = [
            score(before, folder, context)
        ]  # first: the data may not fit, and a file is replaced
        recipe = Recipe(self.mode, self.storage, self.fold, self.prune)
        about = quantize(source, recipe, self.out, context)
        after = Predictor(self.out, context, backend=self.backend)
        found.append(score(after, folder, context))
        speeds = measure((before, after), folder, self.batch, context)
        with context.fail_together("writing texts"):
            texts = _texts(before, after, folder) if before.task.gives_tokens else {}
        sizes = [before.model.parameters.count * 4, self.out.stat().st_size]
        result = {
            "out": str(self.out),
            "int8": list(about.names),
            "folded": about.folded,
            "before": found[0].record() | {"samples_per_second": speeds[0], "bytes": sizes[0]},
            "after": found[1].record() | {"samples_per_second": speeds[1], "bytes": sizes[1]},
            "speedup": speeds[1] / speeds[0],
            "texts": texts,
        }
        if context.is_root and not self.json:
            _print(self.out, found, speeds, sizes)
            for name, (perplexity, rate) in texts.items():
                print(f"texts, {name}: perplexity {perplexity:.4g}; {rate:,.0f} tokens/s")
        return result


def _choose_data(args: QuantizeCommand, source: Predictor) -> str:

    folder = args.data or next(iter(source.config.data.held_out.values()), None)
    where, what, remedy = str(args.checkpoint), "", ""
    if source.meta.quantized is not None:
        what, remedy = "is quantized already", "name the run that it was made from"
    elif folder is None:
        what, remedy = (
            "the run has no test data and no validation data",
            "name a data set with --data",
        )
    elif is_custom_dataset(folder):
        what = f"quantization needs stored samples, but {folder} is a custom dataset"
        remedy = "store it with 'mpidl shard', and name the result with --data"
    if what or folder is None:
        raise ConfigError(what, file=where, remedy=remedy)
    return folder


def _texts(before: Predictor, after: Predictor, folder: str) -> dict[str, tuple[float, float]]:
    """Perplexity of some windows and tokens a second, as texts are written, for each way.

    Nothing for models that do not write token after token.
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
    ways: dict[str, Contender] = {
        "before": (before.model, "float"),
        "after": (after.model, "float"),
        "after, int8 cache": (after.model, "int8"),
    }
    rates = tokens_per_second(list(ways.values()), windows[0, :4].tolist())
    found = [perplexity(model, windows, cache) for model, cache in ways.values()]
    return dict(zip(ways, zip(found, rates, strict=True), strict=True))


def _check(args: QuantizeCommand) -> None:
    """Refuse options that are impossible, before any work."""
    if args.out.suffix != SUFFIX:
        remedy = f"name a file {args.out.with_suffix(SUFFIX).name}"
        what = f"unknown suffix {args.out.suffix!r}"
        raise ConfigError(what, file=args.out, option="--out", remedy=remedy)
    check_folder(args.out)
    refuse_existing(args.out, overwrite=args.overwrite)


def _print(out: Path, found: list[Evaluation], speeds: list[float], sizes: list[int]) -> None:
    for name, result, speed, size in zip(("before", "after"), found, speeds, sizes, strict=True):
        print(f"{name}: {result.describe()}; {speed:,.0f} samples/s; {size / 2**20:.2f} MiB")
    print(f"speed x {speeds[1] / speeds[0]:.2f}; written to {out}")
