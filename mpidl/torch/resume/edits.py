"""Keeps a restore from silently undoing what a script has edited since its checkpoint.

A restore replaces all values of an optimizer, and would thereby undo an edit. To find the edits,
each value is known in three versions:

* *given*: what the script has passed to the optimizer in this job;
* *previous*: what it had passed in the job that wrote the checkpoint;
* *restored*: what the checkpoint holds. A schedule may have moved it from the previous value.

A given value that differs from the previous one is an edit. It replaces the restored value, unless
a schedule controls that; then the edit is *overridden*, and the next step raises an error. Here the
script has edited two values, and training had halved the learning rate:

    >>> from torch import zeros
    >>> from torch.optim import SGD
    >>> first = SGD([zeros(1)], lr=0.1, momentum=0.9)
    >>> previous = OptimizerEdits({"sgd": first}).given
    >>> first.param_groups[0]["lr"] /= 2
    >>> second = SGD([zeros(1)], lr=0.2, momentum=0.8)
    >>> edits = OptimizerEdits({"sgd": second})
    >>> second.load_state_dict(first.state_dict())
    >>> edits.restore(previous), second.param_groups[0]["momentum"], second.param_groups[0]["lr"]
    (True, 0.8, 0.05)
    >>> second.step()  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    mpidl.errors.ConfigError: ...sets lr of sgd to 0.2, but the restored schedule overrides it...

A module's numeric attribute is never replaced in this way, because `__init__` may have drawn it at
random. `require_no_undone_edit` leaves that decision to the user.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from torch.optim import Optimizer

from mpidl.base.environment import ACCEPT_RESTART
from mpidl.base.usercode.inspection import plain_scalar
from mpidl.errors import ConfigError

Values = dict[str, list[float]]  # a number, or a tuple such as `betas`, by its label


def require_no_undone_edit(restored: dict[str, Callable[[], bool]], owner: str = "State") -> None:
    """Raise if an edited script would train with the checkpoint's value of a module's attribute.

    Args:
        restored: `Differences.restored`. It is emptied, since training may change the attributes.
    """
    names = [name for name, has_saved_value in restored.items() if has_saved_value()]
    restored.clear()
    if names and ACCEPT_RESTART.value != "1":
        raise ConfigError(
            f"the script has changed, and gives {names[0]} another value than the checkpoint has",
            where="mpidl.torch",
            remedy=f'to use the new value, pass ignore=["{names[0]}"] to {owner}. To continue '
            f"with the saved value, set {ACCEPT_RESTART.name}=1",
        )


def _places(name: str, optimizer: Optimizer) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the label, the parameter group and the key of each value."""
    for index, group in enumerate(optimizer.param_groups):
        owner = name if len(optimizer.param_groups) == 1 else f"{name}.param_groups[{index}]"
        for key in group:
            yield f"{key} of {owner}", group, key


def _read_values(name: str, optimizer: Optimizer) -> Values:
    values = {}
    for label, group, key in _places(name, optimizer):
        numbers = list(group[key]) if isinstance(group[key], tuple) else [group[key]]
        if all(isinstance(number, int | float) for number in numbers):
            values[label] = list(map(plain_scalar, numbers))
    return values


class OptimizerEdits:
    """Compares the values that the script gave its optimizers in this job and in the previous job.

    The restored values cannot serve for that, because a schedule may have changed them.

    Attributes:
        given: The values of this job, by optimizer. Each checkpoint stores them.
    """

    def __init__(self, optimizers: Mapping[str, Optimizer]) -> None:
        self._optimizers = optimizers
        self.given = {name: _read_values(name, each) for name, each in optimizers.items()}
        # The restored values of the edits that a schedule overrides, until the next step
        self._overridden: dict[str, Values] = {}

    def restore(self, previous: dict[str, Values] | None) -> bool:
        """Apply the edits once the optimizers are loaded, and return whether there are any.

        Args:
            previous: The attribute `given` of the previous job; None if the checkpoint lacks it.
        """
        for name, optimizer in self._optimizers.items():
            self._apply(name, optimizer, (previous or {}).get(name, {}))
            if name in self._overridden and ACCEPT_RESTART.value != "1":
                optimizer.register_step_pre_hook(partial(self._before_step, name))
        return previous not in (None, self.given)

    def _apply(self, name: str, optimizer: Optimizer, previous: Values) -> None:
        restored = _read_values(name, optimizer)
        for label, group, key in _places(name, optimizer):
            given = self.given[name].get(label)
            if given is None or label not in restored or previous.get(label, given) == given:
                continue
            has_scheduler = key.endswith("lr") and "initial_lr" in group
            if has_scheduler or restored[label] != previous[label]:
                self._overridden.setdefault(name, {})[label] = restored[label]
            else:
                group[key] = tuple(given) if isinstance(group[key], tuple) else given[0]

    def _before_step(self, name: str, optimizer: Optimizer, *arguments: object) -> None:
        """Raise at the first step after a restore, unless the script has applied its edit."""
        overridden = self._overridden.pop(name, {})
        current = _read_values(name, optimizer) if overridden else {}
        # A script that sets the rate itself need not also set its scheduler's base rate.
        labels = [label for label in overridden if not label.startswith("initial_")]
        for label in labels or overridden:
            given = self.given[name][label]
            if given != current.get(label) == overridden[label]:
                raise ConfigError(
                    f"the script sets {label} to {', '.join(map(str, given))}, but the restored "
                    f"schedule overrides it with {', '.join(map(str, overridden[label]))}",
                    where="mpidl.torch.State",
                    remedy="undo the edit, or use another checkpoint folder. To continue the "
                    f"restored schedule, set {ACCEPT_RESTART.name}=1",
                )
