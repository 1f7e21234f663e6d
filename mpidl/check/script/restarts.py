"""Compares a restarted job with the uninterrupted one, and finds state that was not restored."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from mpidl.check.findings import CheckResult, Difference
from mpidl.check.script.jobs import JobRecords
from mpidl.check.script.ranks import parameter_difference
from mpidl.check.script.records import ScriptStep, ValueKind
from mpidl.check.script.tolerance import (
    RunTolerance,
    describe_values,
    root_variable,
    sketch_distance,
)

# In the order in which one explains another
_REMEDIES: dict[ValueKind, str] = {
    "parameter": "save the model after the optimizer step, and restore {name} as well",
    "scheduler": "save {owner}.state_dict() after its step, and restore it: "
    "{owner}.load_state_dict(...); with State, add scheduler={owner}",
    "optimizer": "save optimizer.state_dict(), and restore it: optimizer.load_state_dict(...); "
    "with State, add optimizer=optimizer",
    "rate": "restore the learning rate scheduler, or the counter from which the rate is computed",
    "scaler": "save {owner}.state_dict(), and restore it: {owner}.load_state_dict(...); with "
    "State, add scaler={owner}",
    "generator": "on each rank, save the generator's state ({getter}) and restore it directly "
    "before the first step; State saves the global generators, and those that you pass to it",
    "batch": "restore the position in the data, and derive the order from the epoch, as "
    "sampler.set_epoch(epoch) does; or use loader = mpidl.torch.resumable(loader) and save "
    "loader.state_dict()",
    "weights": "save {root} in the checkpoint and restore it; with State, add ema={root}",
    "buffer": "save and restore the whole state_dict(), with {name} as a persistent buffer",
    **dict.fromkeys(
        ("sum", "saved", "variable", "counter"),
        "save {roots} in the checkpoint and restore it; with State, pass variables=lambda: "
        "({roots},) to state.loop or state.iterate",
    ),
}
_GETTERS = {
    "torch": "torch.get_rng_state()",
    "torch.cuda": "torch.cuda.get_rng_state()",
    "numpy.random": "numpy.random.get_state()",
    "random": "random.getstate()",
}
_STATE: tuple[ValueKind, ...] = ("scheduler", "optimizer", "rate", "scaler", "saved")
_COPIES: tuple[ValueKind, ...] = ("weights", "buffer")


class _Clue(NamedTuple):
    """Values that first differ `offset` steps after the restart."""

    offset: int
    kind: ValueKind
    names: list[str]


def find_start(first: ScriptStep, earlier: list[ScriptStep], reference: list[ScriptStep]) -> int:
    """Return the number of steps that a restarted job has restored, judging by its parameters."""

    def similarity(done: int) -> tuple[int, float, int, int]:
        # The stopped job has not recorded the step after its last.
        stored = [step["parameter"] for step in (earlier[done:] or reference[done:])[:1]]
        stored += [earlier[done - 1]["result"]] if done else []
        count, distance = max(
            (len(values.items() & ours.items()), -sketch_distance(values, ours))
            for values in stored
        )
        is_next = any(step.names == first.names for step in reference[done : done + 1])
        has_batch = any(step["batch"] == first["batch"] for step in reference[done : done + 1])
        return count, distance, is_next + has_batch, done

    ours = first["parameter"]
    count, closeness, _, done = max(map(similarity, range(len(earlier) + 1)))
    return done if count or closeness > -0.5 else 0  # an unseeded script has new parameters


def check_restart(
    reference: JobRecords,
    earlier: JobRecords,
    restarted: JobRecords,
    tolerance: RunTolerance,
    how: str,
) -> CheckResult:
    """Compare the continuation of a job with the reference.

    Args:
        earlier: The job that was stopped.
        how: Describes the stop, such as "killed after step 17".
    """
    if restarted.failure or not restarted.root:
        detail = f"{how}; the restart fails: {restarted.failure or 'it exits without a step'}"
        remedy = "correct the script, or --restart-args"
        if restarted.restart_args:
            remedy += (
                f", which added: {restarted.restart_args}. To select another file or a directory "
                "as {checkpoint}, pass its pattern as --checkpoints"
            )
        return CheckResult("failed", detail, remedy=remedy)
    later = reference.root[max(earlier.checkpoints) :]
    if later and all(step["parameter"] == step["result"] for step in later):
        return CheckResult(
            "not checked",
            f"{how}; no parameter changes after the checkpoint, so any restart would be equal",
            cause="the gradients or the learning rate are zero, or the parameters are NaN",
            remedy="give arguments and data with which the model learns",
            inconclusive=True,
        )
    start = find_start(restarted.root[0], earlier.root, reference.root)
    if not start:
        step = max(earlier.checkpoints)
        return CheckResult(
            "failed",
            f"{how}; the restart begins again at step 1",
            cause=f"it does not load {earlier.checkpoints[step][-1]}, written after step {step}",
            remedy='give the arguments that resume, as in --restart-args "--resume {checkpoint}", '
            "and an output directory without a timestamp",
        )
    how = f"{how}, resumed from step {start}"
    continuations = [
        _Continuation(steps, restarted.steps.get(rank, []), start, tolerance)
        for rank, steps in sorted(reference.steps.items())
    ]
    root = continuations[0]
    ends = [(each.diverges, rank) for rank, each in enumerate(continuations) if each.diverges >= 0]
    if ends:
        # Another rank's difference reaches rank 0 through the gradients.
        offset, rank = min(ends)
        clues = [each.find_clues(offset) for each in continuations]
        culprit = next((n for n, each in enumerate(clues) if _is_decisive(each)), rank)
        a, b = continuations[rank].pairs[offset]
        difference = parameter_difference(start + offset, a, b, tolerance.differing("result", a, b))
        cause, remedy = continuations[culprit].explain(clues[culprit])
        cause = f"on rank {culprit}, {cause}" if culprit else cause
        return CheckResult("failed", f"{how}; {difference.describe()}", difference, cause, remedy)
    return _check_hidden_state(root, reference, restarted, tolerance, how)


def _is_decisive(clues: Sequence[_Clue]) -> bool:
    return any(clue.kind not in ("sum", "variable", "counter") for clue in clues)


def _check_hidden_state(
    root: _Continuation,
    reference: JobRecords,
    restarted: JobRecords,
    tolerance: RunTolerance,
    how: str,
) -> CheckResult:
    """Judge a continuation whose parameters are equal in all compared steps."""
    count, total = len(root.pairs), root.start + len(restarted.root)
    clues = root.find_clues(count - 1)
    kinds = (*_STATE, *_COPIES, *(() if tolerance.is_exact else ("batch",)))
    if wrong := [clue for clue in clues if clue.kind in kinds or clue.kind == "counter"]:
        offset, kind, names = wrong[0]
        a, b = root.pairs[offset]
        error = sketch_distance(a[kind], b[kind], [name for name in names if name in b[kind]])
        difference = Difference(root.start + offset + 1, kind, names[0], min(error, 2.0))
        detail = f"{how}; the parameters are equal for {count} steps, but other state is not"
        clues = [clue for clue in clues if clue in wrong or clue.kind == "sum"]
        return CheckResult("failed", detail, difference, *root.explain(clues))
    is_short = total < len(reference.root) and not restarted.is_killed
    if is_short or (total > len(reference.root) and not reference.is_killed):
        return CheckResult(
            "failed",
            f"{how}; it takes {total} steps in total instead of {len(reference.root)}",
            cause=f"a step is {'skipped' if is_short else 'repeated'} after the restart",
            remedy="save the number of the next step or epoch, and continue from it",
        )
    if tolerance.is_loose or not count:
        detail = f"{how}; identical runs differ too much, or no step is left to compare"
        remedy = "make the script repeatable, or raise --steps"
        return CheckResult("not checked", detail, remedy=remedy, inconclusive=True)
    is_equal = all(a["result"] == b["result"] for a, b in root.pairs)
    detail = f"{'bit for bit' if is_equal else f'within {tolerance.limit:.0e}'}; {how}"
    if sums := [clue for clue in clues if clue.kind == "sum"]:
        cause, remedy = root.explain(sums)
        cause += "; such an epoch sum is not restored, but changes no training state in these steps"
        return CheckResult("warning", detail, None, cause, f"unless it is only logged, {remedy}")
    return CheckResult("passed", detail)


class _Continuation:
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
        for kind in _REMEDIES:
            for offset, pair in enumerate(self.pairs[: last + 1]):
                names = self._tolerance.differing(kind, *pair)
                names = [name for name in names if root_variable(name) not in copies]
                if names := [name for name in names if self._is_relevant(kind, name, offset, last)]:
                    clues.append(_Clue(offset, kind, names))
                    copies.update(map(root_variable, names if kind == "weights" else ()))
                    break
        return sorted(clues, key=lambda clue: clue.offset)

    def _is_relevant(self, kind: ValueKind, name: str, offset: int, last: int) -> bool:
        """Return whether a differing value is more than a leftover, such as a loaded checkpoint."""
        if kind == "generator":  # an unused generator need not be restored
            steps = self._reference[max(0, self.start + last - 1) : self.start + last + 2]
            return len({step[kind].get(name) for step in steps}) > 1
        if kind == "counter":  # one that counts from the start of the process is no position
            values = [step[kind].get(name) for step in self._reference]
            numbers = [value.number for value in values if value]
            rises = len(numbers) == len(values) and all(a <= b for a, b in pairwise(numbers))
            is_moved = self.pairs[0][1][kind].get(name) != values[0]
            return not offset and rises and numbers[-1] - numbers[0] > 2 and is_moved
        if kind not in (*_COPIES, "sum", "variable"):
            return True
        if self.pairs[offset][0][kind][name] in self.pairs[offset][0]["batch"].values():
            return False
        # The restarted job has computed a new value, and that is wrong too.
        return any(
            before[kind].get(name) not in (None, after[kind].get(name))
            and after[kind].get(name) not in (None, expected[kind].get(name))
            for (_, before), (expected, after) in pairwise(self.pairs[offset:])
        )

    def explain(self, clues: list[_Clue]) -> tuple[str, str]:
        """Return the cause that the clues show, and its remedy."""
        if not clues:
            return self._explain_prefetch(clues) or self._explain_rest()
        if any(clue.kind != "variable" for clue in clues):  # else they are mostly consequences
            clues = [clue for clue in clues if clue.kind != "variable"]
        main = next((clue for clue in clues if _is_decisive([clue])), clues[0])
        is_derived = main.kind == "saved" or (main.offset and main.kind in (*_STATE, *_COPIES))
        if is_derived and (sums := [clue for clue in clues if clue.kind == "sum"]):
            main = sums[0]
        parts = [
            f"{describe_values(kind, names, self.pairs[offset][0])} differs at step "
            f"{self.start + offset + 1}"
            for offset, kind, names in sorted(clues, key=lambda clue: clue != main)
        ]
        if shift := self._explain_position(clues) or self._explain_prefetch(clues):
            return "; ".join([shift[0], *parts]), shift[1]
        verdict = "an epoch sum or a similar variable" if main.kind == "sum" else "state"
        return f"{verdict} is not restored: {'; '.join(parts)}", self._remedy(main)

    def _explain_position(self, clues: list[_Clue]) -> tuple[str, str] | None:
        """Explain a first step that has the batch or the counters of another step."""
        kinds = {clue.kind: clue.names for clue in clues if not clue.offset}
        if "parameter" in kinds or not kinds.keys() & {"batch", "counter"}:
            return None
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
            remedy = "save the number of the next step or epoch, not of the finished one"
            is_single = index + 1 == self.start
            steps = f"step {self.start} is" if is_single else f"steps {index + 1}-{self.start} are"
            return f"{steps} repeated after the restart", remedy
        if index is not None and "generator" not in kinds and not self._find_prefetched():
            effect = "repeated" if index < self.start else "skipped"
            cause = f"the restart continues with the data of step {index + 1}: steps are {effect}"
            return cause, f"continue after the saved epoch or step; {_REMEDIES['batch']}"
        return None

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

    def _explain_prefetch(self, clues: list[_Clue]) -> tuple[str, str] | None:
        names = self._find_prefetched()
        if self.diverges or not names or any(clue.kind in _STATE for clue in clues):
            return None
        return (
            f"a prefetched batch or similar data is lost: the variable {', '.join(names[:3])} held "
            "it when the checkpoint was written",
            f"{self._remedy(_Clue(0, 'variable', names))}; or compute it after the checkpoint",
        )

    def _explain_rest(self) -> tuple[str, str]:
        """List all that differs before the diverging step, if none of it has looked relevant."""
        pair = self.pairs[max(self.diverges, 0)]
        for kind in *_COPIES, "sum", "variable", "counter", "generator":
            if names := self._tolerance.differing(kind, *pair):
                cause = f"{describe_values(kind, names, pair[0])} differs there, as may others"
                return cause, self._remedy(_Clue(0, kind, names))
        return "no recorded state differs before that step", "look for state outside the loop"

    def _remedy(self, clue: _Clue) -> str:
        names = [name.rpartition(":")[2] for name in clue.names]
        if clue.kind == "parameter":
            names = [self.pairs[0][0].names[int(names[0])]]
        roots = list(map(root_variable, names))
        return _REMEDIES[clue.kind].format(
            name=names[0],
            owner=names[0].rpartition(".")[0],
            root=roots[0],
            roots=", ".join(list(dict.fromkeys(roots))[:4]),
            getter=_GETTERS.get(names[0], f"that of {names[0]}"),
        )
