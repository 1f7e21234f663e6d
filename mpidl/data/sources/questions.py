"""Marks the option that an error suggests, and combines the errors about one file into one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from mpidl.base.messages import MessageText, Option, Phrase, parts_of
from mpidl.errors import ConfigError, DataError

RECIPES_PAGE = "docs/reference/recipes.md"
STACKING = ("stack the dimensions", "columns-of-a-grid")  # arguments of `suggest_opener`
IMPUTE = Option("--missing", "mean")
# Without its second part, the other labels would become inputs of the model.
ONE_LABEL = MessageText(
    "name one label with ", Option("--label"), ", and omit each other one with --read NAME=drop"
)
_ANSWER = "answer"  # a phrase that all front ends print as it is


def suggest_option(option: str) -> MessageText:
    """Mark a shell-quoted option in a remedy as the suggested answer to its error."""
    return MessageText(Phrase(_ANSWER, option))


def suggest_opener(action: str, recipe: str = "") -> str:
    """Return a remedy that names --open; `action` is a verb phrase, such as "sort the rows"."""
    anchor = f"#{recipe}" if recipe else ""
    return f"{action} in a function for --open readers.py:FUNCTION ({RECIPES_PAGE}{anchor})"


def or_opener(remedy: str, action: str, recipe: str = "") -> str:
    """Return `remedy`, with `suggest_opener` as an alternative."""
    return MessageText(remedy, "; or ", suggest_opener(action, recipe))


def explain_unused(option: str, needed: str) -> ConfigError:
    """Return the error for an option that would be ignored without the option `needed`."""
    what = f"{option} has no effect without {needed}"
    return ConfigError(what, option=option.split()[0], remedy=f"add {needed}, or omit {option}")


def suggested_options(error: DataError) -> list[str]:
    """Return the distinct options that an error suggests. `IMPUTE` always counts as suggested."""
    parts = parts_of(error.remedy)
    marked = (p for p in parts if p == IMPUTE or (isinstance(p, Phrase) and p.name == _ANSWER))
    return list(dict.fromkeys(map(str, marked)))


def join_messages(separator: str, messages: Iterable[str]) -> MessageText:
    """Join messages like `str.join`, keeping their references to options."""
    return MessageText(*[part for message in messages for part in (separator, message)][1:])


@contextmanager
def collect_error(errors: list[DataError]) -> Iterator[None]:
    """Append a `DataError` of the `with` block to `errors` instead of raising it."""
    try:
        yield
    except DataError as error:
        errors.append(error)


def combine_errors(errors: Sequence[DataError]) -> DataError:
    """Return one error with a line for each problem and for each distinct remedy."""
    problems = _distinct([error.what for error in errors])
    remedies = _distinct([error.remedy for error in errors])
    return errors[0].replace(
        what=join_messages("\n  ", problems), remedy=join_messages("\n    ", remedies)
    )


def _distinct(messages: Sequence[str]) -> list[str]:
    """Return the messages that are not part of an earlier message."""
    return [text for n, text in enumerate(messages) if not any(text in old for old in messages[:n])]
