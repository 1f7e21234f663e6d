"""Deprecated names in mpidl.task."""

from mpidl.former.rows import Call, Names, renamed_in_third

NAMES: dict[str, Names] = {
    "mpidl.task": renamed_in_third(Source="TaskData"),
    "mpidl.task.base": renamed_in_third(Source="TaskData"),
    "mpidl.task.metrics": renamed_in_third(TopK="TopKAccuracy"),
}
CALLS: dict[str, Call] = {}
