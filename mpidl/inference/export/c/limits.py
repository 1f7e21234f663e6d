"""Writes the training range as constants of C and Fortran."""

from __future__ import annotations

import textwrap

import numpy as np

from mpidl.inference.export.ranges import Limits

PER_LINE = 3  # a Fortran line has at most 132 characters
PER_STATEMENT = 250 * PER_LINE  # and a statement at most 255 continuation lines


def fit_limits(limits: Limits, dtype: str) -> Limits:
    """Return limits that every compiler accepts as `dtype`: finite, and not subnormal."""
    info = np.finfo(dtype)
    rounded = np.clip(limits, info.min, info.max).astype(dtype)
    return np.where(abs(rounded) < info.tiny, 0, rounded).astype(dtype)


def format_c_limits(name: str, values: Limits, const: str) -> str:
    """Return the definition of an array that the header declares."""
    suffix = "f" if values.dtype == np.float32 else ""
    numbers = ", ".join(f"{value!r}{suffix}" for value in values.tolist())
    lines = textwrap.fill(numbers, 96, initial_indent="    ", subsequent_indent="    ")
    return f"{const}number {name}[INPUTS] = {{\n{lines}}};"


def format_fortran_limits(name: str, values: Limits, kind: str) -> str:
    """Return the declaration of a named constant. A long one is joined from private parts."""
    numbers = [f"{value!r}_{kind}" for value in values.tolist()]
    if len(numbers) <= PER_STATEMENT:
        return _declare(f"real({kind}), parameter :: {name}({len(numbers)})", numbers)
    statements = []
    names: list[str] = []
    for first in range(0, len(numbers), PER_STATEMENT):
        part = numbers[first : first + PER_STATEMENT]
        names.append(f"{name}_{len(names) + 1}")
        declaration = f"real({kind}), parameter, private :: {names[-1]}({len(part)})"
        statements.append(_declare(declaration, part))
    whole = f"real({kind}), parameter :: {name}({len(numbers)})"
    return "\n".join([*statements, _declare(whole, names, per_line=1)])


def _declare(declaration: str, items: list[str], per_line: int = PER_LINE) -> str:
    lines = (", ".join(items[first : first + per_line]) for first in range(0, len(items), per_line))
    return f"  {declaration} = [ &\n    " + ", &\n    ".join(lines) + "]"
