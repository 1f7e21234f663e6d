"""Names the optimizer values that a script has edited, but that its checkpoint overrides."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from torch.optim import Optimizer

Values = dict[str, list[float]]  # a number, or a tuple such as `betas`, by its label


def _read_values(name: str, optimizer: Optimizer) -> Values:
    values = {}
    for index, group in enumerate(optimizer.param_groups):
        owner = name if len(optimizer.param_groups) == 1 else f"{name}.param_groups[{index}]"
        for key, value in group.items():
            numbers = list(value) if isinstance(value, tuple) else [value]
            if all(type(number) in (int, float, bool) for number in numbers):
                values[f"{key} of {owner}"] = numbers
    return values


class OptimizerEdits:
    """Compares the values that the script gave its optimizers in this job and in the first job.

    The restored values cannot serve for that, because a schedule may have changed them.

    Attributes:
        original: The values of the first job, by optimizer. Each checkpoint stores them.
    """

    def __init__(self, optimizers: Mapping[str, Optimizer], warn: Callable[[str], None]) -> None:
        self._optimizers = optimizers
        self._warn = warn
        self._given = {name: _read_values(name, each) for name, each in optimizers.items()}
        self._restored: dict[str, Values] = {}  # until the optimizer's next step
        self.original = self._given

    def restore(self, original: dict[str, Values] | None) -> None:
        """Take the stored values, after the optimizers have loaded their state."""
        if original is None:  # a checkpoint may lack them
            return
        self.original = original
        for name, optimizer in self._optimizers.items():
            if original.get(name) != self._given[name]:
                self._restored[name] = _read_values(name, optimizer)
                optimizer.register_step_pre_hook(partial(self._before_step, name))

    def _before_step(self, name: str, optimizer: Optimizer, *arguments: object) -> None:
        """Warn at the first step after a restore, unless the script has applied its edit."""
        if not (restored := self._restored.pop(name, None)):
            return
        current = _read_values(name, optimizer)
        for label, given in self._given[name].items():
            is_edited = self.original.get(name, {}).get(label, given) != given
            if label.startswith(
                "initial_"
            ):  # name a scheduler's base rate only if a warmup hides it
                rate = label.removeprefix("initial_")
                is_edited &= self._given[name].get(rate) == self.original.get(name, {}).get(rate)
            if is_edited and given != current.get(label) == restored.get(label, given):
                self._warn(
                    f"the script now sets {label} to {', '.join(map(str, given))}, but the "
                    f"checkpoint overrides it with {', '.join(map(str, restored[label]))}\n"
                    "  what to do: assign it in param_groups after state.restore(), or use another "
                    "checkpoint folder"
                )
