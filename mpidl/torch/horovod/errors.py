"""mpidl exceptions that also subclass the built-in exception types that Horovod raises."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from mpidl.base.patches.untraced import untraced
from mpidl.errors import CollectiveError, ConfigError, MpidlError

Function = TypeVar("Function", bound=Callable[..., Any])


class FailedCallError(CollectiveError, RuntimeError):
    """The ranks' calls do not match, or cannot run."""


class InvalidArgumentError(FailedCallError, ValueError):
    """An argument of a collective is invalid."""


class UnsupportedCallError(InvalidArgumentError, NotImplementedError):
    """A collective is not available for this number of ranks."""


class InvalidSetupError(ConfigError, RuntimeError, ValueError):
    """An option of an optimizer or a process set is invalid."""


def with_horovod_errors(function: Function) -> Function:
    """Decorate a function so that it raises the exception types that Horovod scripts catch.

    `torch.compile` does not trace into the function.
    """

    @wraps(function)
    def call(*args: Any, **options: Any) -> Any:
        try:
            return function(*args, **options)
        except (CollectiveError, ConfigError) as error:
            if isinstance(error, FailedCallError | InvalidSetupError):
                raise
            raise _converted(error).with_traceback(error.__traceback__) from error.__cause__

    return cast(Function, untraced(call))


def _converted(error: MpidlError) -> MpidlError:
    kind: type[MpidlError] = InvalidArgumentError
    if isinstance(error, ConfigError):
        kind = InvalidSetupError
    elif error.agreed and not isinstance(error, ValueError):
        kind = FailedCallError
    converted = kind(error.what)
    vars(converted).update(vars(error))
    return converted
