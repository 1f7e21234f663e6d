"""Grades a restarted job against the uninterrupted one: exact, equivalent or wrong."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from mpidl.check.findings import CheckResult, Difference
from mpidl.check.script import ranks, samples
from mpidl.check.script.advice import RestartCause, explain_causes, suggest_callback
from mpidl.check.script.clues import COPY_KINDS, LOOP_KINDS, STATE_KINDS, Continuation
from mpidl.check.script.jobs import JobRecords
from mpidl.check.script.records import SAVED_BY_MPIDL, RandomPlan
from mpidl.check.script.tolerance import RunTolerance, sketch_distance


def find_start(reference: JobRecords, earlier: JobRecords, restarted: JobRecords) -> int:
    """Return the number of steps before the checkpoint that a job has loaded, or 0."""
    first = restarted.root[0]
    ours = first["parameter"]
    steps = [*earlier.root, *reference.root[len(earlier.root) :]]

    def similarity(done: int) -> tuple[int, float, int, int]:
        following = steps[done : done + 1]
        stored = [step["parameter"] for step in following]
        stored += [step["result"] for step in steps[max(done - 1, 0) : done]]
        scores = ((len(v.items() & ours.items()), -sketch_distance(v, ours)) for v in stored)
        agrees = sum((s.names == first.names) + (s["batch"] == first["batch"]) for s in following)
        return *max(scores, default=(0, -1.0)), agrees, done

    written = {path: step for step, paths in sorted(earlier.checkpoints.items()) for path in paths}
    loaded = {written[event.path] for event in restarted.select("read") if event.path in written}
    # A background thread may have written the file some steps after the state was copied.
    equal = {
        done
        for done, step in enumerate(steps[: len(earlier.root) + 1])
        if (step["parameter"], step["optimizer"]) == (ours, first["optimizer"])
        and (step["optimizer"] or step["batch"] == first["batch"])
    }
    if known := (equal & loaded or equal or loaded):
        return max(known, key=similarity)
    count, closeness, _, done = max(map(similarity, {0, *earlier.checkpoints}))
    return done if count or closeness > -0.5 else 0  # an unseeded script has new parameters


def check_restart(
    reference: JobRecords,
    earlier: JobRecords,
    restarted: JobRecords,
    tolerance: RunTolerance,
    how: str,
    experiment: Callable[[RandomPlan], JobRecords] | None = None,
) -> CheckResult:
    """Compare the continuation of a job with the reference.

    Args:
        earlier: The job that was stopped.
        how: Describes the stop, such as "killed after step 17".
        experiment: Repeats the restart with the random numbers of the reference.
    """
    traits = reference.root[0].traits
    if restarted.failure or not restarted.root:
        return _failed_restart(restarted, how, traits)
    later = reference.root[max(earlier.checkpoints) :]
    if later and all(step["parameter"] == step["result"] for step in later):
        return CheckResult(
            "not checked",
            f"{how}; no parameter changes after the checkpoint, so any restart would be equal",
            cause="the gradients or the learning rate are zero, or the parameters are NaN",
            remedy="give arguments and data with which the model learns",
            inconclusive=True,
        )
    if not (start := find_start(reference, earlier, restarted)):
        step = max(earlier.checkpoints)
        text = f"it does not load {earlier.checkpoints[step][-1]}, written after step {step}"
        text += f", despite the arguments {restarted.restart_args}" * bool(restarted.restart_args)
        detail = f"{how}; the restart begins again at step 1"
        explanation = explain_causes([RestartCause("start", text)], traits)
        return CheckResult("failed", detail, None, *explanation, grade="wrong")
    comparison = _Comparison(reference, restarted, start, tolerance)
    how = f"{how}, resumed from step {start}"
    if comparison.causes:
        return _grade(comparison, how, experiment)
    return _check_equal_restart(comparison, how)


def require_exact(result: CheckResult, traits: set[str], *, is_strict: bool) -> CheckResult:
    """Fail an equivalent restart if the user or the script's way of saving demands exactness."""
    if result.grade != "equivalent" or not (is_strict or SAVED_BY_MPIDL in traits):
        return result
    reason = "--strict requires" if is_strict else "State and the callbacks promise"
    return replace(result, status="failed", detail=f"{result.detail}; {reason} an exact restart")


def _failed_restart(restarted: JobRecords, how: str, traits: set[str]) -> CheckResult:
    detail = f"{how}; the restart fails: {restarted.failure or 'it exits without a step'}"
    remedy = "correct the script, or --restart-args"
    if restarted.restart_args:
        remedy += (
            f", which added: {restarted.restart_args}. To select another file or a directory "
            "as {checkpoint}, pass its pattern as --checkpoints"
        )
    if callback := suggest_callback(traits):
        remedy += f". Or {callback}"
    return CheckResult("failed", detail, remedy=remedy, grade="wrong")


class _Comparison:
    """All ranks of a restarted job beside the reference.

    Attributes:
        causes: Why the job differs; empty if it does not.
        summary: How it differs first.
    """

    def __init__(
        self, reference: JobRecords, restarted: JobRecords, start: int, tolerance: RunTolerance
    ) -> None:
        self.reference = reference
        self.restarted = restarted
        self.start = start
        self.tolerance = tolerance
        self.ranks = [
            Continuation(steps, restarted.steps.get(rank, []), start, tolerance)
            for rank, steps in sorted(reference.steps.items())
        ]
        self.causes: list[RestartCause] = []
        self.summary = ""
        self.difference: Difference | None = None
        if diverging := [each for each in self.ranks if each.diverges >= 0]:
            self._compare_until(min(diverging, key=lambda each: each.diverges))
        else:
            self._compare_hidden_state(self.ranks[0])
        self._compare_length()

    def _compare_until(self, first: Continuation) -> None:
        offset = first.diverges
        a, b = first.pairs[offset]
        names = self.tolerance.differing("result", a, b)
        self.difference = ranks.parameter_difference(self.start + offset, a, b, names)
        self.summary = self.difference.describe()
        by_kind: dict[str, RestartCause] = {}
        # Another rank's difference reaches rank 0 through the gradients.
        for rank, each in enumerate(self.ranks):
            for cause in each.find_causes(each.find_clues(offset)) if each.pairs else ():
                # DDP overwrites the buffers of the other ranks.
                if not (rank and by_kind and cause.kind in ("buffer", "prefetch", *LOOP_KINDS)):
                    text = f"on rank {rank}, {cause.text}" if rank else cause.text
                    by_kind.setdefault(cause.kind, cause._replace(text=text))
        later = [] if by_kind.keys() & {"rate", "steps", "sum"} else first.find_later_rate()
        self.causes = [*by_kind.values(), *later] or [first.guess_cause()]

    def _compare_hidden_state(self, root: Continuation) -> None:
        clues = root.find_clues(len(root.pairs) - 1)
        kinds = {*STATE_KINDS, *COPY_KINDS, "counter"}
        kinds |= set() if self.tolerance.is_exact else {"batch"}
        if wrong := [clue for clue in clues if clue.kind in kinds]:
            offset, kind, names = wrong[0]
            a, b = root.pairs[offset]
            error = sketch_distance(a[kind], b[kind], [name for name in names if name in b[kind]])
            self.difference = Difference(self.start + offset + 1, kind, names[0], min(error, 2.0))
            count = len(root.pairs)
            self.summary = f"the parameters are equal for {count} steps, but other state is not"
            self.causes = root.find_causes([c for c in clues if c in wrong or c.kind == "sum"])

    def _compare_length(self) -> None:
        total = self.start + len(self.restarted.root)
        expected = len(self.reference.root)
        is_short = total < expected and not self.restarted.is_killed
        if is_short or (total > expected and not self.reference.is_killed):
            count = f"at least {total}" if self.restarted.is_killed else total
            text = f"it takes {count} steps in total instead of {expected}"
            self.summary = self.summary or text
            if all(cause.kind != "steps" for cause in self.causes):
                effect = "skipped" if is_short else "repeated"
                self.causes.append(RestartCause("steps", f"steps are {effect}: {text}"))


def _find_sample_faults(comparison: _Comparison, generators: list[str]) -> list[RestartCause]:
    """Return the harm that other random numbers do to the samples."""
    reference = comparison.reference
    restarted = comparison.restarted
    arguments = reference.root, restarted.root, comparison.start
    causes = []
    if samples.has_other_split(reference, restarted.root, is_rank=False):
        text = "the split of the data changes with the restart, so held-out samples are trained on"
        causes.append(RestartCause("split", text))
    if text := samples.describe_wrong_epoch(*arguments):
        causes.append(RestartCause("steps", text))
    if text := samples.describe_lost_position(*arguments):
        causes.append(RestartCause("order", text))
    elif generators and samples.repeats_first_batches(*arguments):
        text = "the restart draws the batches of the first steps again, so samples are repeated"
        causes.append(RestartCause("replay", text, generators))
    for check in (ranks.check_samples, ranks.check_noise) if len(restarted.steps) > 1 else ():
        result = check(restarted)
        if result.status == "failed" and check(reference).status != "failed":
            causes.append(RestartCause("ranks", f"after the restart, {result.detail}"))
    return causes


def _find_repeated_save(comparison: _Comparison) -> list[RestartCause]:
    """Detect a loop that saves at its top, where restoring the generators may not be enough."""
    saved = comparison.reference.checkpoints.get(comparison.start, [])
    writes = comparison.restarted.select("write", "other write")
    if not any(event.step == 0 and event.path in saved for event in writes):
        return []
    text = (
        "the restart writes its checkpoint again before the first step, so it also repeats any "
        "evaluation before that checkpoint, which may draw random numbers"
    )
    return [RestartCause("evaluation", text)]


def _grade(
    comparison: _Comparison, how: str, experiment: Callable[[RandomPlan], JobRecords] | None
) -> CheckResult:
    """Judge a restart that differs, by what still differs with the reference's random numbers."""
    reference = comparison.reference
    start = comparison.start
    generators = list(dict.fromkeys(n for each in comparison.ranks for n in each.find_generators()))
    pairs = [pair for each in comparison.ranks for pair in each.pairs]
    has_loader = any(samples.training_batches(reference.root))
    causes = comparison.causes
    if experiment and (
        generators or (has_loader and any(a["batch"] != b["batch"] for a, b in pairs))
    ):
        first = [pair for each in comparison.ranks for pair in each.pairs[:1]]
        has_same_input = all(a["batch"] and a["batch"] == b["batch"] for a, b in first)
        is_in_epoch = samples.is_within_epoch(reference.root, start)
        job = experiment(RandomPlan("", start, is_in_epoch, not (has_loader or has_same_input)))
        if job.root and not job.failure:
            causes = _Comparison(reference, job, start, comparison.tolerance).causes
    if faults := _find_sample_faults(comparison, generators):
        effects = {"batch", "unknown", *LOOP_KINDS}
        if all(fault.kind != "replay" for fault in faults):  # which the experiment has removed
            effects.add("prefetch")
        causes = [cause for cause in causes if cause.kind not in effects] + faults
    is_wrong = bool(causes)
    # A new order advances the generators, even if they were restored.
    if not is_wrong or (generators and not {c.kind for c in causes} & {"order", "replay", "steps"}):
        source = f"generator {', '.join(generators[:4])}" if generators else "in the loader"
        text = f"the restart draws fresh random numbers ({source}), which is harmless"
        causes = [*causes, RestartCause("generator" if generators else "order", text, generators)]
    if generators:
        causes = [*causes, *_find_repeated_save(comparison)]
    cause, remedy = explain_causes(causes, reference.root[0].traits)
    difference = comparison.difference
    if is_wrong:
        detail = f"{how}; {comparison.summary}"
        return CheckResult("failed", detail, difference, cause, remedy, grade="wrong")
    if comparison.tolerance.is_loose:
        return _check_equal_restart(comparison, how)
    detail = f"{how}; it equals the uninterrupted run if it gets that run's random numbers"
    remedy = f"for an exact restart, {remedy}"
    return CheckResult("warning", detail, difference, cause, remedy, grade="equivalent")


def _check_equal_restart(comparison: _Comparison, how: str) -> CheckResult:
    root = comparison.ranks[0]
    tolerance = comparison.tolerance
    if tolerance.is_loose or not root.pairs:
        detail = f"{how}; identical runs differ too much, or no step is left to compare"
        remedy = "make the script repeatable, or raise --steps"
        return CheckResult("not checked", detail, remedy=remedy, inconclusive=True)
    is_equal = all(a["result"] == b["result"] for a, b in root.pairs)
    detail = f"{'bit for bit' if is_equal else f'within {tolerance.limit:.0e}'}; {how}"
    if sums := [clue for clue in root.find_clues(len(root.pairs) - 1) if clue.kind == "sum"]:
        cause, remedy = explain_causes(root.find_causes(sums), comparison.reference.root[0].traits)
        cause += "; such an epoch sum is not restored, but changes no training state in these steps"
        remedy = f"unless it is only logged, {remedy}"
        return CheckResult("warning", detail, None, cause, remedy, grade="exact")
    return CheckResult("passed", detail, grade="exact")
