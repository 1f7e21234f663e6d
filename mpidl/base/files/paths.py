"""Expands `~` and environment variables in the paths of settings."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from mpidl.errors import ConfigError

_VARIABLE = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\}|\{)", re.ASCII)
_SHORT_FORMS = ["name"], ["run"]  # keys that a string in place of their section stands for


def expand_path(path: str, setting: str) -> str:
    """Expand a leading `~`, `$NAME` and `${NAME}`. `$$` is a literal dollar sign.

    A path that exists literally is returned unchanged, so that a stored run in a directory that is
    called `$SCRATCH/run` resumes.

    Args:
        setting: The name of the setting, for error messages.

    Raises:
        ConfigError: A variable is unset or empty, or `~user` names no user.
    """
    if ("$" not in path and not path.startswith("~")) or os.path.lexists(path):
        return path

    def error(problem: str, remedy: str) -> ConfigError:
        return ConfigError(
            f"{setting} is {path!r}, but {problem}",
            where=setting,
            setting=setting if "." in setting else "",  # else an argument of the Python API
            file=path,
            remedy=remedy,
        )

    def substitute(match: re.Match[str]) -> str:
        if match[1]:
            return "$"
        name = match[2] or match[3]
        if name is None:
            raise error(
                "only $NAME and ${NAME} are supported", "write $$ for a literal dollar sign"
            )
        if not os.environ.get(name):  # an empty $SCRATCH would turn $SCRATCH/run into /run
            raise error(
                f"the environment variable {name} is not set",
                f"export {name} or write the path in full; $$ is a literal dollar sign",
            )
        return os.environ[name]

    first, slash, rest = path.partition("/")
    if not first.startswith("~"):
        return _VARIABLE.sub(substitute, path)
    try:
        home = str(Path(first).expanduser())
    except RuntimeError:
        raise error(
            f"the home directory {first} does not exist", "write the path in full"
        ) from None
    return home + slash + _VARIABLE.sub(substitute, rest)


def expand_settings(tree: dict[str, Any], settings: Iterable[str]) -> dict[str, Any]:
    """Return a copy of a settings tree with `expand_path` applied to the named settings."""
    return map_settings(tree, settings, expand_path)


def map_settings(
    tree: dict[str, Any], settings: Iterable[str], change: Callable[[str, str], str]
) -> dict[str, Any]:
    """Return a copy of a settings tree in which some strings are replaced.

    Args:
        settings: Dotted names. Each may hold a string or a list of strings; values of other types
            are kept, for validation to reject.
        change: Maps a value and the name of its setting to the new value.
    """
    for setting in settings:
        tree = _replace(tree, setting.split("."), setting, change)
    return tree


def _replace(tree: Any, keys: list[str], setting: str, change: Callable[[str, str], str]) -> Any:
    if isinstance(tree, str):
        return change(tree, setting) if not keys or keys in _SHORT_FORMS else tree
    if isinstance(tree, list | tuple) and (not keys or keys in _SHORT_FORMS):
        return [_replace(item, keys, setting, change) for item in tree]
    if not keys or not isinstance(tree, dict) or keys[0] not in tree:
        return tree
    return {**tree, keys[0]: _replace(tree[keys[0]], keys[1:], setting, change)}
