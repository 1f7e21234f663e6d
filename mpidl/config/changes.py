"""The settings that have changed at the resumes of a run, as its config.json records them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.config.inputs import WRITER
from mpidl.errors import UNDECODABLE

CHANGES = f"{WRITER}.changes"
_LENGTHS = "train.epochs", "train.steps", "train.max_steps"


class SettingChange(msgspec.Struct, frozen=True):
    """A setting that had the value `before` up to `step`. None means that it was not set."""

    setting: str
    step: int
    before: object
    after: object

    def describe(self) -> str:
        """Return for example "optim.lr: 0.01 -> 0.05"."""
        return f"{self.setting}: {_format(self.before)} -> {_format(self.after)}"


def _format(value: object) -> str:
    return "not set" if value is None else msgspec.json.encode(value).decode()


def list_changes(settings: Mapping[str, object]) -> list[SettingChange]:
    """Return the changes in a run's settings by dotted name, oldest first."""
    with suppress(*UNDECODABLE):
        return decode_tree(settings.get(CHANGES, []), list[SettingChange])
    return []


def settings_at(settings: Mapping[str, object], step: float) -> dict[str, object]:
    """Return the settings with which a run took `step`, but with its latest planned length."""
    restored = {name: value for name, value in settings.items() if name != CHANGES}
    for change in reversed(list_changes(settings)):
        if change.step >= step and change.setting not in _LENGTHS:
            restored[change.setting] = change.before
            if change.before is None:
                del restored[change.setting]
    return restored
