"""Resolves the name of a model to a checkpoint, a module's code or a Hugging Face folder."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import Meta
from msgspec.structs import asdict, replace

from mpidl.errors import CheckpointError, ConfigError
from mpidl.options import NotNegative, Section
from mpidl.task.spec import Tiles

if TYPE_CHECKING:
    from mpidl.models.pretrained.folder import ModelFolder

SourceKind = Literal["checkpoint", "code", "pretrained"]
_KINDS = {"checkpoint": "a run", "code": "a module", "pretrained": "a Hugging Face model"}
# Options that do not apply to every kind of model -> the kinds to which they apply
_APPLIES = {
    "weights": ("code",),
    "model_arg": ("code",),
    "code": ("checkpoint",),
    "revision": ("pretrained",),
    "pooling": ("pretrained",),
    "modality": ("pretrained",),
    "dtype": ("pretrained",),
    "trust_remote_code": ("pretrained",),
    "allow_pickle": ("code", "pretrained"),
}


class ModelOptions(Section, frozen=True):
    """Options for loading a model.

    Attributes:
        weights: For net.py:Net: its weights, as a safetensors file, a folder or hub model that has
            one, or a run (default: the weights that its constructor sets).
        model_arg: For net.py:Net: an argument of its constructor, as KEY=VALUE; may be given
            several times.
        code: For a run: use this module, such as net.py:Net, instead of the code that was trained.
        batch_size: Records per forward pass of a PyTorch module (default: the micro-batch size of
            the run; for a Hugging Face model, chosen by the length of the records, and 16
            sequences in generation).
        revision: The branch, tag or commit of a model on the Hugging Face Hub.
        tokenizer: The tokenizer of the training data: a file, a folder, or a model on the Hugging
            Face Hub (default: tokens are bytes; for a transformers model, its own tokenizer).
        pooling: Compute embeddings with this pooling of the last hidden states (default: that of a
            sentence-transformers model, else mean for text and pooler for images).
        modality: For a model with a text and an image encoder, such as CLIP: the encoder to use.
        dtype: Convert the weights of a Hugging Face model to this dtype (default: as stored).
        truncate: Truncate a text that is longer than the model's limit, instead of rejecting it.
        trust_remote_code: Run the Python code in the repository of a Hugging Face model.
        allow_pickle: Load pickled weights (.bin, .pt), with PyTorch's restricted unpickler.
        engine: How a transformers model generates: "auto" uses continuous batching with a paged KV
            cache if the model supports it; "transformers" always calls the model's `generate`.
        tile: For a run on fields: predict in overlapping tiles of this size, as in 128,128,128, or
            128,128,128:16 with a margin (default: the run's data.tile).
    """

    weights: str = ""
    model_arg: tuple[str, ...] = ()
    code: str = ""
    batch_size: NotNegative = 0
    revision: str = ""
    tokenizer: Path | None = None
    pooling: Literal["", "mean", "cls", "max", "lasttoken", "pooler"] = ""
    modality: Literal["", "text", "image"] = ""
    dtype: Literal["", "float32", "bfloat16", "float16"] = ""
    truncate: bool = False
    trust_remote_code: bool = False
    allow_pickle: bool = False
    engine: Literal["auto", "transformers"] = "auto"
    tile: Annotated[str, Meta(pattern=r"^([1-9]\d{0,8}(,[1-9]\d{0,8}){0,2}(:\d{1,9})?)?$")] = ""

    @property
    def tiles(self) -> Tiles | None:
        """The value of `tile`."""
        sizes, _, margin = self.tile.partition(":")
        if not sizes:
            return None
        return Tiles(tuple(map(int, sizes.split(","))), int(margin) if margin else None)


@dataclass(frozen=True)
class ModelSource:
    """The local files of a model.

    Attributes:
        path: The checkpoint, the file of the module, or the folder.
        files: All files from which the model is loaded, except the imports of a module.
        code: The module to construct; for a checkpoint, "" means the code that was trained.
        weights: The weights of a module: a file, or the index of its shards.
    """

    kind: SourceKind
    path: Path
    files: tuple[Path, ...]
    code: str = ""
    weights: Path | None = None
    folder: ModelFolder | None = None


def locate_model(name: Path | str, options: ModelOptions | None = None) -> ModelSource:
    """Find the files of a model, and download any Hub files that are not cached.

    This runs no code of the model, and does not import PyTorch.

    Args:
        name: A run, a checkpoint, "net.py:Net", a folder of a Hugging Face model or PEFT adapter,
            or "owner/model[@revision]" on the Hub.

    Raises:
        MpidlError: There is no such model, or an option does not apply to it.
    """
    from mpidl import checkpoint as ckpt

    path, options = Path(name), options or ModelOptions()
    weights = Path(options.weights)
    is_run = weights.suffix == ckpt.SUFFIX or (weights / "checkpoints").is_dir()
    if options.weights and is_run and _names_code(path):  # the same as RUN --code net.py:Net
        path, options = weights, replace(options, weights="", code=str(path))
    source = _locate_code(str(path), options) if _names_code(path) else _locate(path, options)
    for key, kinds in _APPLIES.items():
        if getattr(options, key) and source.kind not in kinds:
            wanted = " or ".join(_KINDS[kind] for kind in kinds)
            what = f"applies only to {wanted}, but the model is {_KINDS[source.kind]}"
            raise ConfigError(what, option=f"--{key.replace('_', '-')}", remedy="omit the option")
    return source


def _names_code(path: Path) -> bool:
    from mpidl.base.usercode.code import SUFFIX, is_code

    return path.suffix == SUFFIX or (is_code(path.name) and not path.exists())


def check_divided(given: ModelOptions) -> ModelOptions:
    """Return the options for model parallelism with a run, which is loaded as it was trained.

    Raises:
        ConfigError: An option changes the model or its code.
    """
    options = ModelOptions(tokenizer=given.tokenizer, batch_size=given.batch_size)
    if asdict(given) != asdict(options):
        what = "cannot be combined with options that change the model or its code"
        raise ConfigError(what, option="--parallel", remedy="omit those options")
    return options


def _is_run(path: Path) -> bool:
    """Return whether a folder is a run, which has a config.json as a Hugging Face model does."""
    has_run = (path / "checkpoints").is_dir() or (path / "metrics.jsonl").is_file()
    return has_run and not [*path.glob("*.safetensors"), *path.glob("*model*.bin")]


def is_pretrained(path: Path) -> bool:
    """Return whether a name is a Hugging Face folder or could be on the Hub, without a download."""
    from mpidl import checkpoint as ckpt
    from mpidl.models.pretrained.folder import ADAPTER, CONFIG
    from mpidl.models.pretrained.hub import MODEL, is_missing_run

    if (path / CONFIG).is_file() or (path / ADAPTER).is_file():
        with suppress(CheckpointError):
            return not ckpt.find(path)
        return not _is_run(path)
    is_local = path.suffix == ckpt.SUFFIX or Path(*path.parts[:1]).exists()
    return not (is_local or is_missing_run(path)) and bool(MODEL.fullmatch(str(path)))


def _locate(path: Path, options: ModelOptions) -> ModelSource:
    from mpidl import checkpoint as ckpt
    from mpidl.models.pretrained.folder import CONFIG, open_folder

    try:
        file = ckpt.find(path)
    except CheckpointError as error:
        if _is_run(path):
            raise
        if not is_pretrained(path):
            other = f"a Hugging Face model is a folder with a {CONFIG}, or OWNER/MODEL on the Hub"
            raise error.replace(remedy=f"{error.remedy} ({other})") from None
    else:
        return ModelSource("checkpoint", file, (file,), options.code)
    consent = {"allow_pickle": options.allow_pickle, "trust_remote_code": options.trust_remote_code}
    folder = open_folder(path, options.revision, **consent)
    return ModelSource("pretrained", folder.path, folder.files, folder=folder)


def _locate_code(name: str, options: ModelOptions) -> ModelSource:
    from mpidl.base.files.weight_index import list_shards
    from mpidl.base.usercode.code import split_name
    from mpidl.models.pretrained.folder import pickle_error
    from mpidl.models.pretrained.hub import WEIGHTS, find_file

    code, weights = Path(split_name(name, "the model")[0]), Path(options.weights)
    files = (code,) if code.is_file() else ()
    if not options.weights:
        return ModelSource("code", code, files, name)
    weights = find_file(weights, WEIGHTS)
    if not weights.is_file():
        raise CheckpointError("there is no such file", file=weights, remedy="check --weights")
    shards = list_shards(weights)
    if shards[0].suffix != Path(WEIGHTS).suffix and not options.allow_pickle:
        raise pickle_error(weights)
    return ModelSource("code", code, (*files, *shards), name, weights)
