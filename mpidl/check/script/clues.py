"""Pairs the steps of one rank after a restart with the reference, and finds what differs first."""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

from mpidl.check.script.advice import RestartCause
from mpidl.check.script.records import ScriptStep, ValueKind
from mpidl.check.script.tolerance import RunTolerance, describe_values, root_variable

STATE_KINDS: tuple[ValueKind, ...] = ("scheduler", "optimizer", "rate", "scaler", "saved")
COPY_KINDS: tuple[ValueKind, ...] = ("weights", "buffer")
LOOP_KINDS: tuple[ValueKind, ...] = ("sum", "variable", "counter")
_KINDS: tuple[ValueKind, ...] = ("parameter", *STATE_KINDS, "batch", *COPY_KINDS, *LOOP_KINDS)


class _Clue(NamedTuple):
    """Values that first differ `offset` steps after the restart."""

    offset: int
    kind: ValueKind
    names: list[str]


class Continuation:
    """The steps of one rank after a restart, paired with the reference steps.

    Attributes:
        diverges: The offset of the first pair whose parameters differ, or -1.
    """

    def __init__(
        self,
        reference: list[ScriptStep],
        restarted: list[ScriptStep],
        start: int,
        tolerance: RunTolerance,
    ) -> None:
        self._reference, self.start, self._tolerance = reference, start, tolerance
        self.pairs = list(zip(reference[start:], restarted, strict=False))
        offsets = (n for n, pair in enumerate(self.pairs) if tolerance.differing("result", *pair))
        self.diverges = next(offsets, -1)

    def find_clues(self, last: int) -> list[_Clue]:
        """Return the first relevant difference of each kind up to this offset, earliest first."""
        clues, copies = [], set[str]()
        for kind in _KINDS:
            for offset, pair in enumerate(self.pairs[: last + 1]):
                names = self._tolerance.differing(kind, *pair)
                names = [name for name in names if root_variable(name) not in copies]
                if names := [name for name in names if self._is_relevant(kind, name, offset)]:
                    clues.append(_Clue(offset, kind, names))
                    copies.update(map(root_variable, names if kind == "weights" else ()))
                    break
        return sorted(clues, key=lambda clue: clue.offset)

    def _is_relevant(self, kind: ValueKind, name: str, offset: int) -> bool:
        """Return whether a differing value is more than a leftover, such as a loaded checkpoint."""
        if kind == "counter":  # one that counts from the start of the process is no position
            values = [step[kind].get(name) for step in self._reference]
            numbers = [value.number for value in values if value]
            rises = len(numbers) == len(values) and all(a <= b for a, b in pairwise(numbers))
            is_moved = self.pairs[0][1][kind].get(name) != values[0]
            return not offset and rises and numbers[-1] - numbers[0] > 2 and is_moved
        if kind == "saved":  # a save before the first step holds a repeated evaluation's results
            return offset > 0
        if kind not in (*COPY_KINDS, "sum", "variable"):
            return True
        if self.pairs[offset][0][kind][name] in self.pairs[offset][0]["batch"].values():
            return False
        # The restarted job has computed a new value, and that is wrong too.
        return any(
            before[kind].get(name) not in (None, after[kind].get(name))
            and after[kind].get(name) not in (None, expected[kind].get(name))
            for (_, before), (expected, after) in pairwise(self.pairs[offset:])
        )

    def find_generators(self) -> list[str]:
        """Return the generators that the run uses, and that the restart has not restored."""
        names = (n for pair in self.pairs for n in self._tolerance.differing("generator", *pair))
        return [
            name
            for name in dict.fromkeys(names)
            if len({step["generator"].get(name) for step in self._reference} - {None}) > 1
        ]

    def find_causes(self, clues: list[_Clue]) -> list[RestartCause]:
        """Return the causes that clues show, without those that are consequences of others."""
        causes = self._explain_position(clues) or self._explain_prefetch(clues)
        kinds = {clue.kind for clue in clues}
        omitted = {"batch", "counter"} if causes else set()
        omitted |= {"rate"} if "scheduler" in kinds else set()
        decisive = [clue for clue in clues if clue.kind not in LOOP_KINDS]
        derived = [c for c in decisive if c.kind == "saved" or (c.offset and c.kind != "batch")]
        if derived and "sum" in kinds:
            effects = "; ".join(self._describe(clue) for clue in derived)
            (cause,) = (self._cause(clue) for clue in clues if clue.kind == "sum")
            causes.append(cause._replace(text=f"{cause.text}; therefore {effects}"))
            omitted |= {clue.kind for clue in derived}
        # Once the weights differ, most variables of the loop do.
        chosen = decisive if decisive or causes else [c for c in clues if c.kind != "variable"]
        causes += [self._cause(clue) for clue in chosen if clue.kind not in omitted]
        return causes or list(map(self._cause, clues))

    def find_later_rate(self) -> list[RestartCause]:
        """Return a learning rate that differs in any step, though no scheduler is known."""
        for offset, pair in enumerate(self.pairs):
            if not pair[0]["scheduler"] and (names := self._tolerance.differing("rate", *pair)):
                return [self._cause(_Clue(offset, "rate", names))]
        return []

    def _describe(self, clue: _Clue) -> str:
        values = describe_values(clue.kind, clue.names, self.pairs[clue.offset][0])
        return f"{values} differs at step {self.start + clue.offset + 1}"

    def _cause(self, clue: _Clue, text: str = "") -> RestartCause:
        names = [name.rpartition(":")[2] for name in clue.names]
        if clue.kind == "parameter":
            names = [self.pairs[clue.offset][0].names[int(names[0])]]
        roots = list(map(root_variable, names))
        return RestartCause(clue.kind, text or self._describe(clue), names, roots)

    def _explain_position(self, clues: list[_Clue]) -> list[RestartCause]:
        """Explain a first step that has the batch or the counters of another step."""
        kinds = {clue.kind: clue.names for clue in clues if not clue.offset}
        if not kinds.keys() & {"batch", "counter"}:
            return []
        actual = self.pairs[0][1]
        batch, counter = actual["batch"].get("0.0"), next(iter(kinds.get("counter", ())), "")
        scores = [
            ("batch" in kinds and batch in step["batch"].values())
            + bool(counter and step["counter"].get(counter) == actual["counter"][counter])
            for step in self._reference
        ]
        matches = [index for index, score in enumerate(scores) if score == max(*scores, 1)]
        index = min(matches, key=lambda index: abs(index - self.start), default=None)
        if index is not None and index < self.start and (counter or index == self.start - 1):
            is_single = index + 1 == self.start
            steps = f"step {self.start} is" if is_single else f"steps {index + 1}-{self.start} are"
            return [RestartCause("steps", f"{steps} repeated after the restart")]
        if (
            index is not None
            and "batch" in kinds
            and index != self.start
            and not self._find_prefetched()
        ):
            effect = "repeated" if index < self.start else "skipped"
            cause = f"the restart continues with the data of step {index + 1}: steps are {effect}"
            return [RestartCause("batch", cause)]
        return []

    def _find_prefetched(self) -> list[str]:
        """Return the variables that held data for the first step at the time of the checkpoint."""
        expected, actual = self.pairs[0]
        before, after = (step["variable"] | step["weights"] for step in (expected, actual))
        changed = self._tolerance.differing("variable", expected, actual)
        batches = self._tolerance.differing("batch", expected, actual)
        needed = {expected["batch"][name] for name in batches}
        needed |= {before[name] for name in changed if len(before[name].sketch) > 8}
        # The reference has no checkpoint here if the signal has caused it.
        held = (expected["held"] or before).items()
        return [name for name, value in held if value in needed and after.get(name) != value]

    def _explain_prefetch(self, clues: list[_Clue]) -> list[RestartCause]:
        names = self._find_prefetched()
        if self.diverges or not names or any(c.kind in ("parameter", *STATE_KINDS) for c in clues):
            return []
        text = (
            f"a prefetched batch or similar data is lost: the variable {', '.join(names[:3])} held "
            "it when the checkpoint was written"
        )
        return [self._cause(_Clue(0, "variable", names), text)._replace(kind="prefetch")]

    def guess_cause(self) -> RestartCause:
        """Return anything that differs before the diverging step, if nothing looks relevant."""
        offset = max(self.diverges, 0)
        for kind in *COPY_KINDS, *LOOP_KINDS:
            if names := self._tolerance.differing(kind, *self.pairs[offset]):
                clue = _Clue(offset, kind, names)
                return self._cause(clue, f"{self._describe(clue)}, as may others")
        return RestartCause("unknown", "no recorded state differs before that step")
