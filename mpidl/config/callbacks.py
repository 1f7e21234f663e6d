"""The entries of `train.callbacks`: experiment trackers, and callbacks in a user's files."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from mpidl.base.usercode.allowed import find_code
from mpidl.base.usercode.code import Code, is_code
from mpidl.data.storage.locations import has_secret
from mpidl.errors import ConfigError, nearest
from mpidl.options import Place, Rate, Section

CALLBACKS = "train.callbacks"
_codes: dict[tuple[str, str], Code] = {}  # by name and checksum: what was checked is what runs


class TrackerOptions(Section, frozen=True):
    """Options of every tracker.

    Attributes:
        run_name: Name of the run in the tracker; by default the name of the run directory.
        timeout: Seconds that a job waits at its end for the last records to be sent.
    """

    run_name: str | None = None
    timeout: Rate = 60.0


class MlflowOptions(TrackerOptions, frozen=True):
    """Options of MLflow.

    Attributes:
        tracking_uri: Server or database; by default MLFLOW_TRACKING_URI, or MLflow's default.
        experiment: Created if it is missing; by default MLFLOW_EXPERIMENT_NAME, or "mpidl".
        tags: Tags of the run.
    """

    tracking_uri: str | None = None
    experiment: str | None = None
    tags: dict[str, str] | None = None

    def check(self, place: Place) -> None:
        """Reject a URI with a secret, which the run directory would store."""
        if has_secret(self.tracking_uri or ""):
            raise ConfigError(
                "tracking_uri must not contain a password or a query",
                setting=CALLBACKS,
                remedy="set the environment variable MLFLOW_TRACKING_URI instead",
            )


class WandbOptions(TrackerOptions, frozen=True):
    """Options of Weights & Biases; those that are omitted follow its environment variables.

    Attributes:
        project: Project of the run.
        entity: User or team that owns the project.
        group: Group of the run.
        tags: Tags of the run.
        mode: "offline" writes to the run directory, for `wandb sync`.
    """

    project: str | None = None
    entity: str | None = None
    group: str | None = None
    tags: tuple[str, ...] | None = None
    mode: Literal["online", "offline"] | None = None


TRACKERS: Mapping[str, type[TrackerOptions]] = {"mlflow": MlflowOptions, "wandb": WandbOptions}


def read_callback(given: str | Mapping[str, Any], place: Place) -> dict[str, Any]:
    """Validate one entry of `train.callbacks`, and return it as a dict.

    If the entry names a class in a file, the file is read for its checksum but not executed.

    Args:
        place: The location of the section [train], for error messages.
    """
    entry = {"name": given} if isinstance(given, str) else dict(given)
    name = entry.pop("name", None)
    if isinstance(name, str) and name in TRACKERS:
        return {"name": name, **TRACKERS[name].read(entry, place.inside("callbacks")).to_tree()}
    if not isinstance(name, str) or not is_code(name):
        raise place.error(
            f"an entry of {CALLBACKS} must name a tracker or a class, but its name is {name!r}",
            "callbacks",
            remedy=f'{nearest(str(name), TRACKERS)}, or a class such as "log.py:Tracker"',
        )
    code = find_code(name, str(entry.get("code", "")), CALLBACKS)
    _codes[name, code.sha256] = code
    return {"name": name, **entry, "code": code.sha256}


def callback_code(entry: Mapping[str, Any]) -> Code:
    """Return a callback's source code, as it was when the settings were read."""
    name, sha256 = entry["name"], entry.get("code", "")
    return _codes.get((name, sha256)) or find_code(name, sha256, CALLBACKS)
