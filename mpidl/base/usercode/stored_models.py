"""Stores the configuration and the processor of pretrained models, so that a run outlives its base.

A module is restored by constructing it again, which repeats its `from_pretrained` calls. Each
checkpoint therefore holds the small files of the base model's folder, and the headers of its
safetensors files. If that folder has moved or changed, the calls are redirected to a temporary
folder with those files. Its weights are zeros in sparse files, and the checkpoint replaces them.
"""

from __future__ import annotations

import re
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, TypeVar

import msgspec

from mpidl.base.log import logger
from mpidl.errors import CheckpointError

T = TypeVar("T")
MAX_BYTES = 256 << 20  # of all stored files of a model, uncompressed
WEIGHTS = ".safetensors"
_EMPTY_WEIGHTS = (2).to_bytes(8, "little") + b"{}"
# Only these are stored, because the folder may also hold data or code.
_NAMES = re.compile(
    r"(\w+_Pooling/)?\w*config\.json|(tokenizer|special_tokens_map|added_tokens|modules)\.json"
    r"|vocab\.(json|txt)|merges\.txt|bpe\.codes|tekken\.json|\w[\w.]*\.(model|spm|tiktoken)"
    r"|(chat_template|additional_chat_templates/[\w-]+)\.(jinja|json)"
    r"|model[\w.-]*\.safetensors(\.index\.json)?"
)


class StoredFile(msgspec.Struct, frozen=True, array_like=True):
    """A file of a pretrained model.

    Attributes:
        compressed: The content, compressed with zlib. For a weights file, only its header.
        size: The size of the whole file in bytes.
    """

    name: str
    compressed: bytes
    size: Annotated[int, msgspec.Meta(ge=0, le=1 << 42)]


class StoredModel(msgspec.Struct, frozen=True):
    """The files of a pretrained model's folder, without the values of its weights."""

    files: Annotated[tuple[StoredFile, ...], msgspec.Meta(max_length=4096)]

    @classmethod
    def read(cls, folder: Path) -> StoredModel:
        """Read the configuration, the processor and the safetensors headers in a folder."""
        paths = sorted((*folder.glob("*"), *folder.glob("*_*/*")))
        names = (path.relative_to(folder).as_posix() for path in paths if path.is_file())
        files = []
        for name in filter(_NAMES.fullmatch, names):
            path = folder / name
            files.append(StoredFile(name, zlib.compress(_read_head(path)), path.stat().st_size))
        return cls(tuple(files))

    def contents(self) -> Iterator[tuple[StoredFile, bytes]]:
        """Yield each file with its decompressed bytes.

        Raises:
            CheckpointError: A file is malformed, or is not a file of a pretrained model.
        """
        left = MAX_BYTES
        for file in self.files:
            reader, content = zlib.decompressobj(), b""
            with suppress(zlib.error):
                content = reader.decompress(file.compressed, max(left, 1))
            left -= len(content)
            has_size = len(content) == file.size or file.name.endswith(WEIGHTS)
            if not (reader.eof and has_size and _NAMES.fullmatch(file.name)):
                what = f"the stored file {file.name!r} of the pretrained model is not valid"
                raise CheckpointError(what, remedy="use an earlier checkpoint")
            yield file, content

    def is_in(self, folder: Path) -> bool:
        """Return whether a folder still has all of these files, unchanged."""
        with suppress(OSError):
            return all(_read_head(folder / file.name) == head for file, head in self.contents())
        return False

    def unpack(self) -> Path:
        """Return a folder for `from_pretrained` with zero weights, valid until the process ends."""
        return Path(_unpack(self).name)


StoredModels = Mapping[str, StoredModel]
_replaced: ContextVar[StoredModels | None] = ContextVar("replaced_models", default=None)


def _read_head(path: Path) -> bytes:
    """Return the content of a file, or only the header of a safetensors file."""
    with path.open("rb") as file:
        if path.suffix != WEIGHTS:
            return file.read()
        length = file.read(8)
        return length + file.read(min(int.from_bytes(length, "little"), MAX_BYTES))


@cache
def _unpack(model: StoredModel) -> TemporaryDirectory[str]:
    folder = TemporaryDirectory(prefix="mpidl-pretrained-")
    for file, content in model.contents():
        path = Path(folder.name, file.name)
        path.parent.mkdir(exist_ok=True)
        with path.open("wb") as output:
            output.write(content)
            output.truncate(file.size)
    if not any(file.name.endswith(WEIGHTS) for file in model.files):  # they were pickled
        Path(folder.name, f"model{WEIGHTS}").write_bytes(_EMPTY_WEIGHTS)
    return folder


def find_local_folder(name: str) -> Path | None:
    """Return the folder of a path or of a cached "owner/model@revision". Uses no network."""
    with suppress(ImportError, OSError, ValueError):
        if Path(name).is_dir():
            return Path(name)
        model, _, revision = name.partition("@")
        find = import_module("huggingface_hub").try_to_load_from_cache
        path = find(model, "config.json", revision=revision or None)
        return Path(path).parent if isinstance(path, str) else None
    return None


def find_pretrained_names(module: Any) -> list[str]:
    """Return the paths and hub names from which the parts of a PyTorch module were loaded."""
    if "transformers" not in sys.modules:
        return []
    if name := vars(module).get("pretrained_name"):  # mpidl's own modules, with the revision
        return [name]
    transformers = sys.modules["transformers"]
    kinds = transformers.PretrainedConfig, transformers.PreTrainedTokenizerBase
    values = (value for part in module.modules() for value in vars(part).values())
    names = (value.name_or_path for value in values if issubclass(type(value), kinds))
    return [str(name) for name in dict.fromkeys(names) if name]


def store_models(names: Iterable[str]) -> dict[str, StoredModel]:
    """Return the files to store in a checkpoint for each of these pretrained models."""
    models, replaced = {}, _replaced.get() or {}
    for name in names:
        if name in replaced:
            models[name] = replaced[name]
        elif (folder := find_local_folder(name)) is not None:
            models[name] = StoredModel.read(folder)
    return models


def stored_folder(name: str) -> Path | None:
    """Return the folder that replaces a pretrained model within `using_stored`, if any."""
    model = (_replaced.get() or {}).get(name)
    return None if model is None else model.unpack()


@contextmanager
def using_stored(models: StoredModels) -> Iterator[None]:
    """Replace the pretrained models that have moved or changed with their stored files.

    All weights of a module that is constructed in the `with` block must then be loaded.

    Args:
        models: `Meta.pretrained` of the checkpoint.
    """
    missing = {}
    for name, model in models.items():
        folder = find_local_folder(name)
        if folder is None or not model.is_in(folder):
            logger.info(f"{name} is missing or has changed: using the files stored with the run")
            missing[name] = model
    with _replacing(missing):
        yield


@contextmanager
def _replacing(models: StoredModels) -> Iterator[None]:
    token = _replaced.set(models)
    try:
        with ExitStack() as patches:
            if models:
                from mpidl.base.patches.pretrained import redirect_pretrained

                patches.enter_context(redirect_pretrained(stored_folder))
            yield
    finally:
        _replaced.reset(token)


def bind_stored(construct: Callable[..., T]) -> Callable[..., T]:
    """Return a function that calls `construct` as in the current `using_stored` block."""
    models = _replaced.get()

    def construct_again(*args: Any, **kwargs: Any) -> T:
        with _replacing(models or {}):
            return construct(*args, **kwargs)

    return construct_again if models else construct
