"""Export a trained model for other programs. The file suffix selects the format."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Annotated

from mpidl.base.files import refuse_existing
from mpidl.base.log import logger
from mpidl.cli.arguments import Checkpoint, Plaintext, Recipients
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm.context import init
from mpidl.errors import ConfigError
from mpidl.inference.export import EXPORTERS, choose_exporter
from mpidl.inference.export.formats import (
    AUTO,
    DTYPES,
    FOLDER_DTYPES,
    NAMES,
    SHARD_MIB,
    FolderLayout,
)
from mpidl.options import OneOf, Rate

LEVELS_OFF = (
    "beyond the training data's range, the outputs flatten: at once with data.ramps, and gradually "
    "with data.robust; if the model must extrapolate, train it with data.ramps = 0 and "
    "data.robust = false"
)


class ExportCommand(Command, frozen=True):
    """Options of `mpidl export`.

    Attributes:
        output: The file to write, with the suffix of its format; without a suffix, a folder for
            `from_pretrained`, with the model's PEFT adapter or else its transformers model.
            NAME.c also writes NAME.h and the Fortran module NAME_mod.f90. It may also be given with
            --out.
        input_dtype: Input dtype of an ONNX model (default: the dtype of the stored training data,
            or float32 if that data is unavailable), or dtype of a C file's arrays (default:
            float64).
        overwrite: Replace existing files.
        names: Tensor names in a .safetensors file: "module" for the `state_dict` of a PyTorch
            module, or "mpidl" for the parameter names of checkpoints (default).
        samples: Dataset or file on which an ONNX or C export is compared with the trained model
            (default: the data of the run, if it is available). Random inputs are always tried.
        raw_weights: Export the weights that the optimizer has produced instead of their moving
            average (`optim.ema`).
        merge: Merge the PEFT adapter into its base model, and export the whole model.
        dtype: Dtype of the weights in a model's folder (default: the widest dtype of the trained
            model, so float32 with a merged adapter).
        shard_mib: Maximum size of each safetensors file in a model's folder, in MiB.
        grid: Export a convolutional model to ONNX for this many points along each spatial axis, as
            in 36,68 for a subdomain with its halo (default: the training grid).
        loadable: For a C file, also write NAME.weights, and add calls that load such a file, so
            that a solver can use other weights without a new build.
        public_names: For a run with [privacy]: confirm that its categories, class names and
            normalization statistics are public, and export them.
        incomplete: Write the export even if it lacks trained parameters or state, or has a constant
            where the module reads a value.
    """

    ACCESS = Duty(("checkpoint",), right="export", data=("samples",), writes="output", ranks=True)
    ALSO_FLAG = "--out"

    checkpoint: Checkpoint
    output: Annotated[Path, Positional(known=EXPORTERS)]
    input_dtype: Annotated[str, OneOf(DTYPES, AUTO)] = AUTO
    overwrite: bool = False
    names: Annotated[str, OneOf(NAMES, AUTO)] = AUTO
    samples: Annotated[Path | None, Flag(metavar="DATA")] = None
    raw_weights: bool = False
    seal_for: Recipients = ()
    plaintext: Plaintext = False
    merge: bool = False
    dtype: Annotated[str, OneOf(FOLDER_DTYPES, AUTO)] = AUTO
    shard_mib: Rate = SHARD_MIB
    grid: str = ""
    public_names: bool = False
    incomplete: bool = False
    loadable: bool = False

    def run(self) -> JsonObject:
        """Export the model on rank 0. Collective."""
        from mpidl.assembly.private_names import check_public_names
        from mpidl.importers.opener.function import describe_expected_input
        from mpidl.inference.export.completeness import accepting_incomplete
        from mpidl.inference.export.folder import HuggingFaceFolder
        from mpidl.inference.export.preprocessing import refuse_private_statistics
        from mpidl.inference.export.safetensors_file import Safetensors
        from mpidl.storage import current_operation

        context = init()
        with context.fail_together("checking the output"):
            folder = FolderLayout(self.merge, self.dtype, self.shard_mib)
            exporter = choose_exporter(self.output, self.input_dtype, folder)
            if self.grid:
                if not re.fullmatch(r"[1-9]\d{0,8}(,[1-9]\d{0,8})*", self.grid.strip()):
                    what = f"must be positive integers separated by commas, got {self.grid!r}"
                    raise ConfigError(what, option="--grid", remedy="write it as in --grid 36,68")
                exporter.set_grid(tuple(map(int, self.grid.split(","))))
            if self.loadable:
                exporter.make_loadable()
            exporter.names, exporter.samples = self.names, self.samples
        context.on_root(exporter.check, "checking the output")
        paths = [self.output, *exporter.companions]
        for path in paths:
            check = partial(refuse_existing, path, overwrite=self.overwrite, option="file")
            context.on_root(check, "checking the output")

        def export() -> tuple[str, int]:
            ema = not self.raw_weights
            with exporter.open(self.checkpoint, context.alone(), ema=ema) as predictor:
                self.audit.add_model(predictor.loaded.files)
                if not self.public_names:
                    check_public_names(
                        predictor.config.privacy, predictor.spec, option="--public-names"
                    )
                    if not isinstance(exporter, Safetensors | HuggingFaceFolder):
                        refuse_private_statistics(predictor)
                with accepting_incomplete(self.incomplete):
                    written = exporter.write(predictor)
                if opener := predictor.spec.opener:
                    logger.notice(describe_expected_input(opener))
                if (table := predictor.spec.fitted.table) and (table.ramps or table.is_limited):
                    logger.notice(LEVELS_OFF)
                return written, exporter.parameters or predictor.model.parameters.count

        written, parameters = context.on_root(export, f"writing {self.output}", tuple[str, int])
        for path in paths:
            context.on_root(partial(current_operation().sign, path), f"signing {path}")
        for path in exporter.companions:
            self.audit.add_written("export.written", path)
        if context.is_root and not self.json:
            print(f"{written}, {parameters:,} parameters: {self.output}")
        return {"output": str(self.output), "parameters": parameters}
