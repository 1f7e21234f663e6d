"""Locates files and folders by local path or by Hugging Face Hub model id.

The cache is searched first, so a cached model starts without a network and keeps its commit.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path

from mpidl.base.extras import load_extra
from mpidl.base.files.weight_index import INDEX, read_json_config
from mpidl.base.log import logger
from mpidl.errors import CheckpointError, ConfigError, MpidlError

MODEL = re.compile(r"[\w-][\w.-]*/[\w-][\w.-]*(@[\w-][\w./-]*)?")  # owner/model[@revision]
WEIGHTS = "model.safetensors"
# Seconds to wait for the list of a repository's files, if the cache can stand in for it or not
PROBE_TIMEOUT, LIST_TIMEOUT = 3.0, 30.0
# The folders, in a model's cache, with the file list of each commit: mpidl's and `hf download`'s
LISTINGS = (".mpidl", "trees")
_unreachable: set[Path] = set()  # cached models whose file list could not be fetched


def find_file(name: Path | str, file: str, *, beside: str = "") -> Path:
    """Return the local path of a file, downloading it to the Hub cache if necessary.

    If `name` is not a valid model id, the path is returned even if it does not exist. For weights
    that are stored in shards, the path of their index is returned.

    Args:
        name: Path of the file or of its directory, or "owner/model[@revision]" on the Hub.
        file: File name within the directory or the model repository.
        beside: A second file to download if the repository has it.

    Raises:
        ConfigError: The Hub is unreachable, or has no such model or file.
        PlatformError: huggingface_hub is not installed.
    """
    path, index = Path(name), file + INDEX
    if not path.is_dir():
        is_file = path.exists() or path.suffix == Path(file).suffix or path.name.endswith(INDEX)
        if is_file or not MODEL.fullmatch(str(name)):
            return path
        if is_missing_run(path):
            return path
        cached = _find_cached(str(name), file)
        if isinstance(cached, str) and (not beside or _find_cached(str(name), beside)):
            return Path(cached)

        def select(files: Sequence[str]) -> list[str]:
            return [*weight_files(files, file), *(other for other in files if other == beside)]

        path = find_snapshot(str(name), select, (file, index))
        if not (path / file).exists() and not (path / index).exists():
            what = f"this model on the Hugging Face Hub has no file {file}"
            raise ConfigError(what, file=name, remedy="check the name, or choose another model")
    return path / (index if (path / index).exists() and not (path / file).exists() else file)


def is_missing_run(path: Path) -> bool:
    """Return whether a name that is no file starts with "runs", or with a folder that has runs.

    Such a folder may be named after an owner on the Hub, so a revision or a cached model prevails.
    """
    first = Path(*path.parts[:1])
    if first.name == "runs":
        return True
    if len(path.parts) < 2 or path.is_absolute() or "@" in str(path):
        return False
    return any(first.glob("*/metrics.jsonl")) and not _is_in_cache(path)


def _is_in_cache(repository: Path) -> bool:
    try:
        cache = import_module("huggingface_hub.constants").HF_HUB_CACHE
    except ImportError:
        return False
    return Path(cache, "--".join(("models", *repository.parts)), "snapshots").is_dir()


def weight_files(files: Sequence[str], name: str) -> list[str]:
    """Return the file `name` if `files` contains it, and otherwise its shards and their index."""
    stem, _, suffix = map(re.escape, name.rpartition("."))
    shard = re.compile(rf"{stem}(\.{suffix})?-\d+-of-\d+\.{suffix}")
    sharded = [file for file in files if shard.fullmatch(file) or file == name + INDEX]
    return [name] if name in files else sharded


def find_snapshot(
    name: str, select: Callable[[Sequence[str]], Sequence[str]], known: Sequence[str]
) -> Path:
    """Return the cache folder of a model on the Hub, after downloading the files that it lacks.

    Args:
        name: "owner/model[@revision]".
        select: Returns the files to download, given all files of the repository.
        known: Files by which to recognize the model in the cache; one of them suffices.

    Raises:
        ConfigError: The Hub is unreachable, or has no such model.
    """
    if is_missing_run(Path(name)):
        remedy = "check the name of the run and the working directory"
        raise ConfigError("there is no such run", file=name, remedy=remedy)
    hub = load_extra("huggingface_hub", f"fetching {name}")
    repository, _, revision = name.partition("@")
    hits = (_find_cached(name, file) for file in known)
    folder = next((Path(hit).parent for hit in hits if isinstance(hit, str)), None)
    if folder is not None:
        revision = folder.name  # the commit, so that all files belong together
        files = _read_listing(folder)
        is_complete = files and all((folder / file).exists() for file in select(files))
        if is_complete or folder in _unreachable:
            return folder
    try:
        with _fetching(name):
            timeout = LIST_TIMEOUT if folder is None else PROBE_TIMEOUT
            info = hub.model_info(repository, revision=revision or None, timeout=timeout)
    except ConfigError:
        if folder is None:
            raise
        _unreachable.add(folder)
        return folder  # the caller reports missing files
    files = [sibling.rfilename for sibling in info.siblings or ()]
    missing = [file for file in select(files) if folder is None or not (folder / file).exists()]
    if missing:
        logger.info(f"downloading {len(missing)} file(s) of {name} from the Hugging Face Hub")
    for file in missing:
        with _fetching(name):
            path = Path(hub.hf_hub_download(repository, file, revision=revision or None))
        folder = path.parents[file.count("/")]
    if folder is None:
        what = f"this model on the Hugging Face Hub has no file {known[0]}"
        raise ConfigError(what, file=name, remedy="check the name, or choose another model")
    with suppress(OSError):  # the cache may be read-only
        listing = _listing(folder, LISTINGS[0])
        listing.parent.mkdir(exist_ok=True)
        listing.write_text(json.dumps({"files": files}))
    return folder


def _listing(snapshot: Path, place: str) -> Path:
    return snapshot.parents[1] / place / f"{snapshot.name}.json"


def _read_listing(snapshot: Path) -> list[str]:
    """Return the names of all files of a cached commit, or nothing if they are not recorded."""
    for place in LISTINGS:
        with suppress(CheckpointError, KeyError, TypeError):
            return list(map(str, read_json_config(_listing(snapshot, place))["files"]))
    return []


def _find_cached(name: str, file: str) -> object:
    """Return the path of a cached file, a marker if it is known to be absent, or else None."""
    hub = load_extra("huggingface_hub", f"fetching {file} of {name}")
    repository, _, revision = name.partition("@")
    with _fetching(name):
        return hub.try_to_load_from_cache(repository, file, revision=revision or None)


@contextmanager
def _fetching(name: str) -> Iterator[None]:
    try:
        yield
    except MpidlError:
        raise
    except Exception as error:  # the HTTP library, and so its errors, depend on the version
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        raise ConfigError(
            "there is no such path, and a model with this name cannot be fetched from the Hugging "
            f"Face Hub: {reason}",
            file=name,
            remedy="for a local run, check the path and the working directory. For the Hub, "
            "check the name and the revision; a private or gated model needs 'hf auth "
            "login'. If compute nodes have no internet, download the model on a login node first "
            "('hf download NAME'): it stays in ~/.cache/huggingface",
        ) from error
