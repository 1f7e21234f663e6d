"""Rewrites notes and errors for the Python API, with arguments in place of command-line options."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from mpidl.base.messages import Option, Phrase, Reference, SettingName, parts_of, render_references
from mpidl.errors import MpidlError

# Reference -> its name in Python. A reference with a value uses the entry for that value, or else
# the entry for "{}", which is formatted with the value. An empty text suppresses a note.
ARGUMENTS: dict[Reference, str] = {
    Option("--feature"): "the columns of x",
    Option("--feature", "NAME"): "the columns of x",
    Option("--grid"): "grid",
    Option("--label"): "y",
    Option("--label", "NAME"): "y",
    Option("--label", "{}"): 'y="{}"',
    Option("--missing", "{}"): 'missing="{}"',
    Option("--overwrite"): "overwrite=True",
    Option("--ranks"): "mpirun -n",
    Option("--real-labels"): 'task="regression"',
    Option("--resume"): "resume=True",
    Option("--resume-from", "{}"): 'mpidl.load("{}").fit(x, y)',
    SettingName("train.epochs"): "epochs",
    SettingName("train.global_batch"): "batch_size",
    SettingName("train.output"): "output",
    SettingName("train.seed"): "seed",
}
PHRASES = {
    "shard": "try again",
    "shard_again": "give the data again",
    "header_row": 'reading={"header_row": N}',
    "same_unit": "give the data the expected spelling",
    "as_nan": 'replace it with NaN, and allow that: missing="mean", or missing=True in a writer',
    "move_axis": "move them: numpy.moveaxis(x, -3, -1), or name the axes with ShardWriter.describe",
    "regression_note": "",  # the caller has passed the float labels
}


def python_name(reference: Reference) -> str:
    """Return the Python argument that corresponds to a command-line option in a message."""
    if isinstance(reference, Phrase):
        return PHRASES.get(reference.name, reference.text)
    if reference in ARGUMENTS:
        return ARGUMENTS[reference]
    if isinstance(reference, Option) and (template := ARGUMENTS.get(Option(reference.name, "{}"))):
        return template.format(reference.value or "...")
    return str(reference)


def render_note(text: str) -> str:
    """Rewrite a note to use Python argument names; return "" if the note must not be shown."""
    parts = parts_of(text)
    if any(isinstance(part, Phrase) and not python_name(part) for part in parts):
        return ""
    return render_references(text, python_name)


def render_error(error: MpidlError, *, single_rank: bool) -> MpidlError:
    """Return a copy of an error whose text names Python arguments, not command-line options.

    Args:
        single_rank: The job has one rank, so the message does not name it.
    """
    location = error.location
    if location and location == error.setting:
        location = python_name(SettingName(location))
    elif location and location == error.option:
        location = python_name(Option(location))
    rendered = error.replace(
        what=render_references(error.what, python_name),
        where=location,
        remedy=render_references(error.remedy, python_name),
    )
    return rendered.with_rank(None if single_rank else error.rank)


@contextmanager
def python_errors(*, single_rank: bool = False) -> Iterator[None]:
    """Re-raise errors of a `with` block with Python argument names and no mpidl traceback."""
    try:
        yield
    except MpidlError as error:
        raise render_error(error, single_rank=single_rank) from None
