"""The importers of raw data formats, and `open_request`, which selects and runs one."""

from mpidl.importers.formats.choice import IMPORTERS, describe_formats, detect_format
from mpidl.importers.formats.opening import (
    choose_importers,
    open_request,
    open_source,
    open_tables,
    parse_request,
)

__all__ = [
    "IMPORTERS",
    "choose_importers",
    "describe_formats",
    "detect_format",
    "open_request",
    "open_source",
    "open_tables",
    "parse_request",
]
