"""Models that take several fields of a data set apart, by the names of their arguments."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from mpidl.errors import ConfigError

FIELDS = "fields"  # the first argument of a function of layers that takes them


class FieldShapes(dict[str, tuple[int, ...]]):
    """The shapes of input fields by name.

    Attributes:
        dtypes: How each field is stored, see `mpidl.task.FieldSpec.dtype`.
    """

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], dtypes: Mapping[str, str]) -> None:
        super().__init__(shapes)
        self.dtypes = dtypes


@dataclass(frozen=True)
class FieldArguments:
    """What a model takes of a data set.

    Attributes:
        names: Names of its arguments; none: it takes a dictionary of fields.
        optional: Names of arguments that have defaults.
    """

    names: tuple[str, ...] = ()
    optional: frozenset[str] = frozenset()

    @classmethod
    def of(cls, function: Callable[..., Any]) -> Self | None:
        """What a class or function says; None: the model takes one array."""
        first = next(iter(inspect.signature(function).parameters), "")
        if not inspect.isclass(function) and first == FIELDS:
            return cls()
        made = function if inspect.isclass(function) else _hints(function).get("return")
        forward = getattr(made, "forward", None)
        if forward is None:
            return None
        taken = [
            one
            for one in list(inspect.signature(forward).parameters.values())[1:]
            if one.kind in (one.POSITIONAL_OR_KEYWORD, one.POSITIONAL_ONLY)
        ]
        optional = frozenset(one.name for one in taken if one.default is not one.empty)
        if len(taken) - len(optional) > 1:
            return cls(tuple(one.name for one in taken), optional)
        kind = _hints(forward).get(taken[0].name) if taken else None
        return cls() if (typing.get_origin(kind) or kind) in (dict, Mapping) else None

    def choose(
        self, features: Sequence[str], wanted: str | tuple[str, ...] | None
    ) -> tuple[str, ...]:
        """The fields that the model gets.

        Args:
            features: Those of the data set that are inputs.
            wanted: What the configuration names, if it does.
        """
        if wanted:
            return (wanted,) if isinstance(wanted, str) else wanted
        if not self.names:
            return tuple(features)
        return tuple(name for name in self.names if name not in self.optional or name in features)

    def match(self, fields: Sequence[str], where: str) -> tuple[str, ...]:
        """The argument for each field: that of its name; where none has one, in their order.

        Args:
            fields: Names of the fields that the model gets.

        Raises:
            ConfigError: Some field has no argument, or an argument no field.
        """
        if not self.names:
            return ()
        needed = {*self.names} - self.optional
        if needed <= {*fields} <= {*self.names}:
            return tuple(fields)
        if not {*fields} & {*self.names} and len(needed) <= len(fields) <= len(self.names):
            return self.names[: len(fields)]
        raise ConfigError(
            f"forward takes {', '.join(self.names)}, but the fields are {', '.join(fields)}",
            where=where,
            setting="data.feature",
            remedy="name the arguments as the fields, or list the fields in data.feature in the "
            "order of the arguments",
        )


def _hints(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        return typing.get_type_hints(function)
    except Exception:  # names that exist for type checkers only
        return {}
