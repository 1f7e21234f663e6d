"""Files that users name by their path, or as a model of the Hugging Face hub."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from mpidl.errors import ConfigError
from mpidl.extras import load_extra

MODEL = re.compile(r"[\w-][\w.-]*/[\w-][\w.-]*")


def find_file(name: Path | str, file: str, *, beside: str = "") -> Path:
    """Find a file; one of the hub is fetched once, and kept in the user's cache.

    Args:
        name: The path of the file, or of a folder that has it; where there is neither,
            "owner/model" on the hub.
        file: Its name in the folder or the model.
        beside: A second file that is fetched too, where the model has it.

    Returns:
        A path. Where `name` can be no model of the hub it is `name`, whether there is such a file
        or not.

    Raises:
        ConfigError: The hub cannot be reached, or has no such model or file.
        PlatformError: The package huggingface_hub is missing.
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
            remedy="check the name; where compute nodes have no internet, run 'mpidl plan' with "
            "this configuration on a login node first: the file stays in ~/.cache/huggingface",
        ) from error
