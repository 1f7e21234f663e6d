"""Deprecated names in mpidl.train."""

from mpidl.former.rows import Call, Names, renamed_in_third

NAMES: dict[str, Names] = {
    "mpidl.train.trainer": renamed_in_third(usual_observers="default_observers"),
    "mpidl.train.usual": renamed_in_third(usual_observers="default_observers"),
}
CALLS: dict[str, Call] = {}
