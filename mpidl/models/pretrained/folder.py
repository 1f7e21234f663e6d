"""Finds the folder of a Hugging Face model, and checks that it is safe to load."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.base.files.weight_index import INDEX, list_shards, read_json_config
from mpidl.base.usercode.stored_models import stored_folder
from mpidl.errors import ConfigError, MpidlError, SecurityError
from mpidl.models.pretrained.hub import WEIGHTS, find_snapshot, weight_files

CONFIG, ADAPTER = "config.json", "adapter_config.json"
LABELS = "labels.json"  # the class names of an adapter, which PEFT does not store
PICKLED = "pytorch_model.bin"
# The configuration file of a folder -> its weights as safetensors, and as a pickle
_WEIGHTS = {CONFIG: (WEIGHTS, PICKLED), ADAPTER: ("adapter_model.safetensors", "adapter_model.bin")}
_SMALL = (".json", ".txt", ".model", ".jinja", ".tiktoken", ".spm", ".codes")
_SUBFOLDER = re.compile(r"\d+_\w+")  # a module of sentence-transformers, such as 1_Pooling


@dataclass(frozen=True)
class ModelFolder:
    """The local files of a Hugging Face model or PEFT adapter.

    Attributes:
        name: The path or the model id, as the user gave it.
        config: The content of config.json; for an adapter, the base model's config.json.
        revision: The commit of a model on the Hub; "" for a local folder.
        files: All files that loading reads, including the files of `base`.
        base: The base model, if this folder holds an adapter.
    """

    name: str
    path: Path
    config: dict[str, Any]
    revision: str = ""
    files: tuple[Path, ...] = ()
    base: ModelFolder | None = None
    allow_pickle: bool = False
    trust_remote_code: bool = False

    def find(self, *names: str) -> Path:
        """Return the folder that has one of these files: this folder, or else the base model's."""
        has_file = any((self.path / name).is_file() for name in names)
        return self.path if has_file or self.base is None else self.base.path


def open_folder(
    name: Path | str,
    revision: str = "",
    *,
    allow_pickle: bool = False,
    trust_remote_code: bool = False,
    weights: bool = True,
) -> ModelFolder:
    """Return a local folder, or the cached folder of a model on the Hub after downloading it.

    Args:
        name: A folder, or "owner/model[@revision]".
        revision: A branch, tag or commit on the Hub.
        weights: Require the weights, and not only the configuration and the processor.

    Raises:
        ConfigError: There is no such model, or files are missing.
        SecurityError: The weights are pickled, and `allow_pickle` is not set.
    """
    consent = {"allow_pickle": allow_pickle, "trust_remote_code": trust_remote_code}
    select = partial(
        _select_files,
        model=name,
        weights=weights,
        allow_pickle=allow_pickle,
        trust_remote_code=trust_remote_code,
    )
    name, path, commit = str(name), stored_folder(str(name)) or Path(name), ""
    if revision and (path.is_dir() or "@" in name):
        what = "applies only to a model on the Hugging Face Hub whose name has no @REVISION"
        raise ConfigError(what, option="--revision", remedy="omit it")
    if not path.is_dir():
        path = find_snapshot(f"{name}@{revision}" if revision else name, select, list(_WEIGHTS))
        commit = path.name
    present = [file.relative_to(path).as_posix() for file in _list_files(path)]
    files = [path / file for file in select(present)]
    is_adapter = ADAPTER in present
    config, base = read_json_config(path / (ADAPTER if is_adapter else CONFIG)), None
    if not config:
        what = f"expected a Hugging Face model, but the folder has no valid {CONFIG}"
        raise ConfigError(what, file=name, remedy="name a folder that save_pretrained has written")
    if weights:
        files += _check_weights(name, path, ADAPTER if is_adapter else CONFIG, files, config)
    if is_adapter:
        base = _open_base(path / ADAPTER, config, weights=weights, **consent)
        config, files = base.config, [*files, *base.files]
    return ModelFolder(name, path, config, commit, tuple(dict.fromkeys(files)), base, **consent)


def _list_files(path: Path) -> list[Path]:
    return sorted(file for file in (*path.glob("*"), *path.glob("*_*/*")) if file.is_file())


def _select_files(
    files: Sequence[str],
    *,
    model: Path | str,
    weights: bool,
    allow_pickle: bool,
    trust_remote_code: bool,
) -> list[str]:
    """Return the files that loading needs, without the copies of the weights in other formats."""
    suffixes = (*_SMALL, ".py") if trust_remote_code else _SMALL
    selected = []
    for folder in sorted({file.rpartition("/")[0] for file in files}):
        if folder and not _SUBFOLDER.fullmatch(folder):
            continue
        names = [file.rpartition("/")[2] for file in files if file.rpartition("/")[0] == folder]
        small = [name for name in names if name.endswith(suffixes) and not name.endswith(INDEX)]
        tensors, pickles = [], []
        for safe, pickled in _WEIGHTS.values() if weights else ():
            tensors += weight_files(names, safe)
            pickles += [] if weight_files(names, safe) else weight_files(names, pickled)
        if pickles and not (tensors or allow_pickle):
            raise pickle_error(Path(model, folder, pickles[0]))
        chosen = [*small, *tensors, *(pickles if allow_pickle else ())]
        selected += [f"{folder}/{name}" if folder else name for name in chosen]
    return selected


def _check_weights(
    name: str, path: Path, config_file: str, selected: Sequence[Path], config: dict[str, Any]
) -> list[Path]:
    """Return the weight files among the selected files, or raise an error if there are none."""
    safe, pickled = _WEIGHTS[config_file]
    if config.get("transformers_weights") not in (None, safe, safe + INDEX):
        what = f"{CONFIG} names another weights file than {safe} (transformers_weights)"
        raise ConfigError(what, file=name, remedy="rename the file, and remove that key")
    for file in (safe, safe + INDEX, pickled, pickled + INDEX):
        if path / file in selected:
            return list_shards(path / file)
    remedy = "download or copy all files of the model; 'hf download NAME' completes a cached model"
    raise ConfigError(f"the model has no weights file {safe}", file=name, remedy=remedy)


def pickle_error(file: Path) -> SecurityError:
    """Return the error for pickled weights that the user has not allowed."""
    return SecurityError(
        "pickled weights are not loaded without your consent, because a pickle can run code",
        file=file,
        option="--allow-pickle",
        remedy="use safetensors weights; or, if you trust the author, add --allow-pickle",
    )


def _open_base(file: Path, adapter: dict[str, Any], **options: bool) -> ModelFolder:
    """Open the base model of a PEFT adapter."""
    name, revision = adapter.get("base_model_name_or_path"), adapter.get("revision") or ""
    remedy = "set base_model_name_or_path in this file to the folder or the name of the base model"
    if not name or not isinstance(name, str) or (Path(name) / ADAPTER).exists():
        raise ConfigError(f"expected a base model, got {name!r}", file=file, remedy=remedy)
    try:
        return open_folder(name, "" if Path(name).is_dir() else str(revision), **options)
    except ConfigError as error:
        what = f"its base model {name} cannot be opened: {error.what}"
        raise ConfigError(what, file=file, remedy=remedy) from error


def digest_files(files: Sequence[Path]) -> str:
    """Return a SHA-256 of the content of files. Files of the Hub cache are not read."""
    digest = hashlib.sha256()
    for path in files:
        target = path.resolve()
        if target.parent.name == "blobs" and path.is_symlink():  # named after their content
            digest.update(target.name.encode())
        else:
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()


def remote_code_error(name: Path | str) -> SecurityError:
    """Return the error for a model that comes with its own Python code."""
    return SecurityError(
        "the model needs remote code from its repository, which does not run without your consent",
        file=name,
        option="--trust-remote-code",
        remedy="read its .py files; if you trust them, add --trust-remote-code, and pin the "
        "commit with --revision",
    )


def unsupported_model(name: str, what: str) -> ConfigError:
    """Return the error for a Hugging Face model whose task mpidl does not implement."""
    return ConfigError(
        f"{what} is not supported; without code, a model can embed or classify text or images, "
        "or generate text from text",
        file=name,
        remedy="call the model from the predict_step of a module, and name it: net.py:Net",
    )


@contextmanager
def loading(what: str, name: Path | str) -> Iterator[None]:
    """Convert the errors of transformers, PEFT and tokenizers while they load files."""
    try:
        yield
    except (MpidlError, MemoryError):
        raise
    except Exception as error:  # tokenizers and safetensors raise the base class
        if "trust_remote_code" in str(error):
            raise remote_code_error(name) from error
        if str(error).startswith("Unrecognized configuration class"):  # no class for this task
            raise unsupported_model(str(name), "this use of the model") from error
        cause = str(error).strip().partition("\n")[0][:300] or type(error).__name__
        raise ConfigError(
            f"cannot load {what}: {cause}",
            file=name,
            remedy="check that its files are complete, and that the installed version of "
            "transformers supports this model",
        ) from error
