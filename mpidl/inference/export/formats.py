"""The `Exporter` base class and the registry of export formats."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from mpidl.base.files import check_folder
from mpidl.base.registry import Registry
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.comm.context import Context
    from mpidl.inference.predict import Predictor

AUTO = "auto"
NAMES = ("module", "mpidl")
DTYPES = ("uint8", "int8", "uint16", "int16", "int32", "int64", "float16", "float32", "float64")
FOLDER_DTYPES = ("float32", "bfloat16", "float16")
SHARD_MIB = 4096.0


class FolderLayout(NamedTuple):
    """The options of `mpidl export` that apply only to a Hugging Face folder."""

    merge: bool = False
    dtype: str = AUTO
    shard_mib: float = SHARD_MIB


class Exporter(ABC):
    """Base class of export formats.

    Args:
        path: The file to write.
        input_dtype: Input dtype of the exported model, or "auto".

    Attributes:
        names: Naming scheme of the exported tensors: "module", "mpidl" or "auto".
        samples: A dataset or file on which the export is verified; None uses the run's training
            data.
        parameters: How many parameters `write` has written; 0 for all trainable ones.
    """

    names = AUTO
    samples: Path | None = None
    parameters = 0

    def __init__(self, path: Path, input_dtype: str = AUTO) -> None:
        self.path = path
        self.input_dtype = input_dtype

    @property
    def companions(self) -> list[Path]:
        """The files that `write` creates in addition to `path`."""
        return []

    def set_grid(self, grid: tuple[int, ...]) -> None:
        """Choose the spatial shape of the exported model's inputs."""
        what = "this format has no grid size"
        raise ConfigError(what, option="--grid", remedy="omit it, or export to an .onnx file")

    def make_loadable(self) -> None:
        """Also write the weights to a file that the exported code can load."""
        what = "only exported C code can load its weights from a file"
        raise ConfigError(what, option="--loadable", remedy="omit it, or export to a .c file")

    def check(self) -> None:
        """Validate the path and options before the checkpoint is read.

        Raises:
            ConfigError: The path cannot be written, or an option does not apply to the format.
            PlatformError: A package is missing.
        """
        check_folder(self.path)

    def _reject_tensor_names(self) -> None:
        if self.names != AUTO:
            raise ConfigError(
                "tensor names can be chosen only for a .safetensors file",
                option="--names",
                remedy="omit the option",
            )

    def open(self, path: Path, context: Context, *, ema: bool) -> AbstractContextManager[Predictor]:
        """Return a context manager that yields the model for `write`, on one rank."""
        from mpidl.inference.predict import Predictor

        return nullcontext(Predictor(path, context, backend="numpy", ema=ema))

    @abstractmethod
    def write(self, predictor: Predictor) -> str:
        """Write the file, on one rank; it is replaced atomically.

        Returns:
            A short description of the output, for the user.

        Raises:
            MpidlError: The model cannot be exported, or the file cannot be written.
        """


EXPORTERS: Registry[type[Exporter]] = Registry(
    "format of export, by its suffix,",
    "the suffix",
    {
        ".onnx": "mpidl.inference.export.onnx_file:Onnx",
        ".safetensors": "mpidl.inference.export.safetensors_file:Safetensors",
        ".c": "mpidl.inference.export.c.exporter:CSource",
    },
)
