"""Turns users' names into identifiers and comments that are valid in C and Fortran."""

from __future__ import annotations

import json
import re
import unicodedata
import zlib
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from mpidl.inference.chain.description import DenseChain, Positions
from mpidl.inference.export.ranges import Limits
from mpidl.task import InputSpec
from mpidl.task.columns import name_elements, name_predicted_values
from mpidl.task.limits import TargetLimits
from mpidl.task.spec import CUSTOM_LOSS

MAX_PREFIX = 30
MAX_IDENTIFIER = 63  # in Fortran
Element = tuple[str, str]  # the name and the units of an input or output


class NamedIndex(NamedTuple):
    """The constant for the index of an input or output, and the comment that describes it."""

    identifier: str
    comment: str


def _to_ascii_words(text: str) -> str:
    letters = (c for c in unicodedata.normalize("NFKD", text) if not unicodedata.combining(c))
    return "_".join(re.findall(r"[A-Za-z0-9]+", "".join(letters)))


def choose_prefix(stem: str) -> str:
    """Return the start of all global names. A checksum stands for letters that it must omit."""
    prefix = _to_ascii_words(stem)
    if not prefix[:1].isalpha():
        prefix = f"net_{prefix}".rstrip("_")
    if len(prefix) > MAX_PREFIX or not stem.isascii():
        checksum = zlib.crc32(stem.encode(errors="surrogateescape"))
        prefix = f"{prefix[: MAX_PREFIX - 9].rstrip('_')}_{checksum:08x}"
    return prefix


def quote_for_comment(text: str) -> str:
    """Return a JSON string that cannot end a line, begin or end a comment, or form a trigraph."""
    quoted = json.dumps(text, ensure_ascii=False)
    quoted = "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in quoted)
    return re.sub(r"(?<=/)\*|\*(?=/)|(?<=\?)\?", lambda match: f"\\u{ord(match[0]):04x}", quoted)


def name_input_indices(
    prefix: str, elements: Sequence[Element], chain: DenseChain, limits: Limits
) -> list[NamedIndex]:
    notes = [
        f", {low:.7g} to {high:.7g}" if np.isfinite(low) else ", range unknown"
        for low, high in limits.T
    ]
    if chain.inputs.fill is not None:
        for index in np.flatnonzero(~np.isnan(chain.inputs.fill)):
            notes[index] += ", NaN if missing"
    return _name_indices(f"{prefix}_IN", elements, notes)


def name_outputs(spec: InputSpec, chain: DenseChain) -> list[Element]:
    """Return the outputs of a dense network, or the classes of any model."""
    target = spec.target
    count = len(chain.outputs.position)
    if chain.result == "softmax":
        classes = [*(target.class_names or ())]
        classes += map(str, range(len(classes), count))
        return [(f"{target.names}={name}", "") for name in classes[:count]]
    if spec.task == CUSTOM_LOSS:
        return [(f"output_{index}", "") for index in range(count)]
    if chain.result == "values":
        return name_predicted_values(spec)
    return name_elements(spec, target.fields)


def name_output_indices(
    prefix: str, elements: Sequence[Element], chain: DenseChain, limits: TargetLimits | None
) -> list[NamedIndex]:
    note = "" if chain.result == "values" else ", a probability"
    notes = [note] * len(elements)
    if limits:
        notes = _describe_limits(limits, chain.outputs.position)
    return _name_indices(f"{prefix}_OUT", elements, notes)


def _describe_limits(limits: TargetLimits, position: Positions) -> list[str]:
    """Return a note on the limits of each prediction, in the caller's order."""
    notes = [""] * len(position)
    for output, index in enumerate(position):
        point, channel = divmod(output, len(limits.lower))
        if (lower := limits.lower[channel]) is not None:
            notes[index] += f", at least {lower:.15g}"
        if (upper := limits.upper[channel]) is not None:
            notes[index] += f", at most {upper:.15g}"
        for number, group in enumerate(limits.sums, 1 + point * len(limits.sums)):
            if channel in group.channels:
                notes[index] += f", in group {number}, which sums to {group.total:.15g}"
    return notes


def _name_indices(
    prefix: str, elements: Sequence[Element], notes: Sequence[str]
) -> list[NamedIndex]:
    """Name each index. All names that would clash get their index, so none is taken for another."""
    room = MAX_IDENTIFIER - len(f"_AT_{len(elements)}")
    plain = [f"{prefix}_{_to_ascii_words(name)}"[:room].rstrip("_").upper() for name, _ in elements]
    counts = Counter(plain)
    indices = []
    for index, ((name, units), note) in enumerate(zip(elements, notes, strict=True)):
        identifier = plain[index]
        is_unclear = counts[identifier] > 1 or identifier == prefix.upper()
        if is_unclear or re.search(r"_AT_\d+$", identifier):
            identifier += f"_AT_{index}"
        comment = quote_for_comment(name)
        if units:
            comment += f" in {quote_for_comment(units)}"
        indices.append(NamedIndex(identifier, comment + note))
    return indices
