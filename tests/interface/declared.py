"""Reads public.toml, which declares the public names, members, flags and variables."""

import importlib.util
import tomllib
from functools import cache
from pathlib import Path

from tests.interface.facts import look_up

PATH = Path(__file__).with_name("public.toml")
HAS_TORCH = importlib.util.find_spec("torch") is not None


@cache
def table(name):
    """Return a table of the file, with each string split into its names."""
    return {key: text.split() for key, text in tomllib.loads(PATH.read_text())[name].items()}


def needs_torch(place):
    return place.startswith("mpidl.torch")


def is_importable(place):
    return HAS_TORCH or not needs_torch(place)


def places(*tables):
    """Return the entries of tables as "module:name"."""
    rows = [row for name in tables for row in table(name).items()]
    return [f"{module}:{name}" for module, names in rows for name in names]


@cache
def _classes():
    rows = table("members").items()
    return [(look_up(place), names) for place, names in rows if is_importable(place)]


def members_of(cls):
    """Return the declared members of a class and of its bases."""
    return {name for owner, names in _classes() if owner in cls.__mro__ for name in names}


@cache
def options(name):
    """Return a table of flags and variables, under the names that the stored lists use."""
    return {
        f"env {word}" if owner == "environment" else f"command {owner} {word}"
        for owner, words in table(name).items()
        for word in words
    }


def internal_settings():
    """Return the internal settings as "SECTION.KEY", and such values as "SECTION.KEY=VALUE"."""
    return {place.replace(":", ".") for place in places("internal_settings")}


def is_option(name):
    """Return whether an entry of a stored list is a flag or an environment variable."""
    return name.startswith("env ") or (name.startswith("command ") and " -" in name)
