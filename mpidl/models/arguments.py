"""Matching of dataset fields to the arguments of a model with several inputs."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from mpidl.errors import ConfigError

FIELDS = "fields"  # name of the first argument of a model function that takes separate fields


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
    """The input arguments of a model that takes several fields.

    Attributes:
        names: Names of the arguments. Empty if the model takes a dictionary of fields.
        optional: Names of the arguments that have defaults.
    """

    names: tuple[str, ...] = ()
    optional: frozenset[str] = frozenset()

    @classmethod
    def of(cls, function: Callable[..., Any], *, counts_optional: bool = False) -> Self | None:
        """Return the inputs of a module class or model function; None if it takes one array.

        Args:
            counts_optional: Whether `forward(x, mask=None)` has several inputs too.
        """
        first = next(iter(inspect.signature(function).parameters), "")
        if not inspect.isclass(function) and first == FIELDS:
            return cls()
        module_class = function if inspect.isclass(function) else _hints(function).get("return")
        forward = getattr(module_class, "forward", None)
        if forward is None:
            return None
        positional = [
            parameter
            for parameter in list(inspect.signature(forward).parameters.values())[1:]
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.POSITIONAL_ONLY)
        ]
        optional = frozenset(
            parameter.name for parameter in positional if parameter.default is not parameter.empty
        )
        if len(positional) - len(optional) > 1 or (counts_optional and len(positional) > 1):
            return cls(tuple(parameter.name for parameter in positional), optional)
        kind = _hints(forward).get(positional[0].name) if positional else None
        return cls() if (typing.get_origin(kind) or kind) in (dict, Mapping) else None

    def choose(
        self, features: Sequence[str], wanted: str | tuple[str, ...] | None
    ) -> tuple[str, ...]:
        """Return the names of the fields that the model receives.

        Args:
            features: The input fields of the dataset.
            wanted: The value of `data.feature`, if it is set.
        """
        if wanted:
            return (wanted,) if isinstance(wanted, str) else wanted
        if not self.names:
            return tuple(features)
        return tuple(name for name in self.names if name not in self.optional or name in features)

    def match(self, fields: Sequence[str], where: str) -> tuple[str, ...]:
        """Match dataset fields to `forward` arguments by name, or by position if no name matches.

        Args:
            fields: Names of the fields that the model gets.

        Raises:
            ConfigError: A field has no argument, or a required argument has no field.
        """
        if not self.names:
            return ()
        needed = {*self.names} - self.optional
        if needed <= {*fields} <= {*self.names}:
            return tuple(fields)
        if not {*fields} & {*self.names} and len(needed) <= len(fields) <= len(self.names):
            return self.names[: len(fields)]
        raise ConfigError(
            f"forward takes {', '.join(self.names)}, but the dataset's input fields are "
            f"{', '.join(fields)}",
            where=where,
            setting="data.feature",
            remedy="rename the arguments to match the fields, or list the fields in data.feature "
            "in the "
            "order of the arguments",
        )


def _hints(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        return typing.get_type_hints(function)
    except Exception:  # names that exist for type checkers only
        return {}
