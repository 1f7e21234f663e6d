"""Locates a file by local path or by Hugging Face Hub model id."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from mpidl.errors import ConfigError
from mpidl.extras import load_extra

MODEL = re.compile(r"[\w-][\w.-]*/[\w-][\w.-]*")


def find_file(name: Path | str, file: str, *, beside: str = "") -> Path:
    """Return the local path of a file, downloading it to the Hub cache if necessary.

    If `name` is not a valid model id, the path is returned even if it does not exist.

    Args:
        name: Path of the file or of its directory, or "owner/model" on the Hub.
        file: File name within the directory or the model repository.
        beside: A second file to download if the repository has it.

    Raises:
        ConfigError: The Hub is unreachable, or has no such model or file.
        PlatformError: huggingface_hub is not installed.
    """
    path = Path(name)
    if path.is_dir():
        return path / file
    if path.exists() or path.suffix == Path(file).suffix or not MODEL.fullmatch(str(name)):
        return path
    activity = f"fetching {file} of {name}"
    hub = load_extra("huggingface_hub", activity)
    # The package imports its submodules lazily, so `hub.errors` may not exist yet
    not_found = load_extra("huggingface_hub.errors", activity).EntryNotFoundError
    try:
        if beside:
            with suppress(not_found):
                hub.hf_hub_download(str(name), beside)
        return Path(hub.hf_hub_download(str(name), file))
    except (OSError, ValueError, not_found) as error:
        reason = str(error).strip().splitlines()
        raise ConfigError(
            f"there is no such file, and {file} of a model with this name cannot be fetched from "
            f"the Hugging Face hub: {reason[0] if reason else type(error).__name__}",
            file=name,
            remedy="check the name; if compute nodes have no internet, run 'mpidl plan' with "
            "this configuration on a login node first: the file stays in ~/.cache/huggingface",
        ) from error
