"""Decides which trials of a script to run, and collects the results of the checks."""

from __future__ import annotations

import glob
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from itertools import count, islice
from pathlib import Path

import msgspec

from mpidl.base.files import remove_tree
from mpidl.base.log import logger
from mpidl.check.findings import CheckReport, CheckResult, CheckRow
from mpidl.check.script import ranks
from mpidl.check.script.advice import suggest_callback
from mpidl.check.script.jobs import (
    PLACEHOLDER,
    JobRecords,
    ScriptCommand,
    ScriptTrial,
    providing_caches,
)
from mpidl.check.script.mirror import PREFIX, name_family
from mpidl.check.script.records import RandomPlan, ScriptStep
from mpidl.check.script.restarts import check_restart, require_exact
from mpidl.check.script.tolerance import RunTolerance
from mpidl.errors import ConfigError, os_words

SEED, RESTART_SEED = 1, 2
MAX_PROBES = 5  # jobs that find out which files the script can do without
SHORTEN = (
    "add arguments that shorten an epoch or the checkpoint interval, and that leave steps after "
    "the first checkpoint; or raise --steps; or name the checkpoint files with --checkpoints"
)


def check_script(
    command: ScriptCommand, scratch: Path | None, show: Callable[[CheckReport, int], None]
) -> tuple[CheckReport, int]:
    """Check a script in temporary directories, and return the report and the number of ranks.

    Args:
        scratch: The parent of the trials' directories; None for the system's temporary directory.
        show: Receives the report so far and the number of ranks, whenever a row is ready.

    Raises:
        ConfigError: The script fails, takes no step, or writes outside its directory.
    """
    with ExitStack() as stack:
        previous = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
        stack.callback(signal.signal, signal.SIGTERM, previous)
        try:
            folders = [
                Path(stack.enter_context(tempfile.TemporaryDirectory("", PREFIX, parent, True)))
                for parent in (scratch, None)
            ]
        except OSError as error:
            what = f"cannot create a scratch directory: {os_words(error)}"
            raise ConfigError(what, option="--scratch", remedy="name a writable one") from error
        stack.enter_context(providing_caches())
        return _Session(command, *(folder.resolve() for folder in folders)).check(show)


def _without_checkpoint(detail: str, reference: JobRecords) -> CheckResult:
    remedy = "; or ".join(filter(None, (SHORTEN, suggest_callback(reference.root[0].traits))))
    return CheckResult("not checked", detail, remedy=remedy, inconclusive=True)


class _Session:
    """The trials of one command."""

    def __init__(self, command: ScriptCommand, scratch: Path, temporary: Path) -> None:
        self._command, self._scratch, self._temporary = command, scratch, temporary
        self._hidden: list[str] = []
        self._numbers = count(1)
        self._states = ""  # the folder with the reference's generator states

    def _new_trial(self, *hidden: str, ranks: int = 0) -> ScriptTrial:
        number = next(self._numbers)
        remove_tree(self._scratch / f"trial-{number - 1}")
        command = replace(self._command, ranks=ranks or self._command.ranks)
        folder = self._scratch / f"trial-{number}"
        return ScriptTrial(command, folder, self._temporary, [*self._hidden, *hidden])

    def _run(self, purpose: str, seed: int = SEED) -> JobRecords:
        return self._require_steps(self._new_trial().run(purpose, self._command.steps, seed))

    def _require_steps(self, job: JobRecords) -> JobRecords:
        script = self._command.words[self._command.words[0] == "-m"]
        if job.failure:
            raise ConfigError(f"failed after {len(job.root)} step(s): {job.failure}", file=script)
        if not job.root:
            raise ConfigError(
                "ended with exit status 0 without a step of a torch.optim optimizer on rank 0",
                file=script,
                remedy="if it has found the checkpoints of a finished run, put "
                f"{PLACEHOLDER} into the argument that gives their path. A script that updates "
                "its parameters without an optimizer cannot be checked",
            )
        return job

    def check(self, show: Callable[[CheckReport, int], None]) -> tuple[CheckReport, int]:
        """Run all checks."""
        reference = self._run_reference()
        size = max(reference.root[0].size, 1)
        titles = {
            "repeat": "equal in two runs",
            "signal": "resume after the signal",
            "kill": "resume after a kill",
            "order": "new order in each epoch",
            "replicas": "replicas agree",
            "samples": "ranks get different samples",
            "noise": "ranks get different noise",
            "ranks": f"equal on 1 and {size if size > 1 else 'N'} ranks",
        }
        report = CheckReport([], len(reference.root))
        for names, result in zip(titles.items(), self._check_all(reference), strict=True):
            report.rows.append(CheckRow(*names, result))
            show(report, size)
        return report, size

    def _check_all(self, reference: JobRecords) -> Iterator[CheckResult]:
        plain = repeat = self._run("repeating the run", seed=0)
        if not ranks.is_repeated(reference, plain):
            repeat = self._run("repeating the run with seeded generators")
        yield ranks.check_repeatable(reference, plain, repeat)
        yield self._check_signal(reference, repeat)
        yield self._check_kill(reference, repeat)
        yield ranks.check_order(reference)
        yield from self._check_ranks(reference, repeat)

    def _run_storing(self, purpose: str, *hidden: str) -> tuple[JobRecords, str]:
        """Run a possible reference; return it, and the folder with its generator states."""
        plan = RandomPlan(tempfile.mkdtemp(dir=self._temporary))
        job = self._new_trial(*hidden).run(purpose, self._command.steps, SEED, random=plan)
        return job, plan.folder

    def _run_reference(self) -> JobRecords:
        """Run the script from its start, without the checkpoints of the user's real run."""
        job, self._states = self._run_storing("running the script")
        if job.root and not job.root[0].size and self._command.ranks > 1:
            self._command = replace(self._command, ranks=1)
            job, self._states = self._run_storing("the ranks do not communicate: running one")
        tried: set[tuple[str, ...]] = set()
        for _ in range(MAX_PROBES):
            untried = (patterns for patterns in find_earlier_output(job) if patterns not in tried)
            if not (patterns := next(untried, ())):
                break
            tried.add(patterns)
            probe, states = self._run_storing(f"hiding {', '.join(patterns)}", *patterns)
            if probe.root and not probe.failure:
                logger.notice("the script does not need these files, so no trial sees them")
                job, self._hidden = probe, [*self._hidden, *patterns]
                self._states = states
        return self._require_steps(job)

    def _check_kill(self, reference: JobRecords, repeat: JobRecords) -> CheckResult:
        if (stop := choose_step(reference.root, reference.checkpoints) + 1) == 1:
            detail = f"no checkpoint is written before step {len(reference.root)}"
            return _without_checkpoint(detail, reference)
        trial = self._new_trial()
        earlier = self._require_steps(trial.run(f"killing a run after step {stop}", stop, SEED))
        return self._restart(trial, [reference, repeat, earlier], stop, f"killed after step {stop}")

    def _check_signal(self, reference: JobRecords, repeat: JobRecords) -> CheckResult:
        last = len(reference.root) - 1
        unsaved = set(range(last)) - reference.checkpoints.keys() - {0}
        stop = choose_step(reference.root, sorted(unsaved) or range(last)) or 1
        if not (handled := reference.root[stop - 1].signals):
            detail = "the script handles neither SIGUSR1 nor SIGTERM, so a time limit kills it"
            return CheckResult("not checked", detail)
        trial, name = self._new_trial(), signal.Signals(handled[0]).name
        purpose = f"sending {name} after step {stop}"
        earlier = trial.run(purpose, max(last, stop + 1), SEED, stop=(stop, handled[0]))
        how = f"{name} after step {stop}"
        if not any(step >= stop for step in earlier.checkpoints):
            if earlier.status == 1 and not earlier.is_killed:
                return CheckResult("failed", f"{how}; the script fails: {earlier.failure}")
            if earlier.is_killed or not earlier.checkpoints:
                detail = f"{how}; no checkpoint follows"
                return _without_checkpoint(detail, reference)
            return CheckResult("not checked", f"{how} ends the script without saving, like a kill")
        how += " (killed, as it did not exit)" * earlier.is_killed
        return self._restart(trial, [reference, repeat, earlier], stop, how)

    def _restart(
        self, trial: ScriptTrial, jobs: list[JobRecords], stop: int, how: str
    ) -> CheckResult:
        """Restart the last of the jobs, which ran like the reference until the step `stop`."""
        reference, repeat, earlier = jobs
        if not earlier.checkpoints:
            detail = f"{how}; this run has written no checkpoint"
            return _without_checkpoint(detail, reference)
        steps = len(reference.root) - max(earlier.checkpoints) + (0 if reference.is_killed else 2)
        restarted = trial.restart(earlier, "restarting it", max(steps, 1), RESTART_SEED)
        pairs = [
            (steps, other)
            for rank, steps in sorted(reference.steps.items())
            for other in (repeat.steps.get(rank, []), earlier.steps.get(rank, [])[:stop])
        ]
        # In the first step of a process, DDP has other buckets, and so adds in another order.
        rounds = reference.root[0].size > 2 and "ddp" in reference.root[0].wrapping
        tolerance = RunTolerance(pairs, rounds=rounds)

        def experiment(plan: RandomPlan) -> JobRecords:
            purpose = "restarting it with the random numbers of the uninterrupted run"
            plan = msgspec.structs.replace(plan, folder=self._states)
            return trial.restart(earlier, purpose, max(steps, 1), RESTART_SEED, plan)

        result = check_restart(reference, earlier, restarted, tolerance, how, experiment)
        return require_exact(result, reference.root[0].traits, is_strict=self._command.is_strict)

    def _check_ranks(self, reference: JobRecords, repeat: JobRecords) -> Iterator[CheckResult]:
        if reference.root[0].size < 2:
            yield from [CheckResult("not checked", "the script runs on one rank")] * 4
            return
        yield ranks.check_replicas(reference)
        yield ranks.check_samples(reference)
        single = None
        obstacle = ranks.rule_out_single(reference, self._command.words)
        if self._command.ranks == 1:
            obstacle = "the script starts its own ranks"
        elif not obstacle or ranks.equal_generators(reference):
            steps = min(ranks.SINGLE_STEPS, self._command.steps)
            single = self._new_trial(ranks=1).run("running one rank", steps, SEED)
        yield ranks.check_noise(reference, single)
        if obstacle or single is None:
            yield CheckResult("not checked", obstacle)
        else:
            tolerance = RunTolerance([(reference.root, repeat.root)])
            yield ranks.check_single(reference, single, tolerance)


def choose_step(steps: list[ScriptStep], candidates: Iterable[int]) -> int:
    """Return the best number of steps to restore: in mid-epoch, and with many steps left."""

    def cost(done: int) -> tuple[bool, bool, float]:
        before, after = steps[done - 1]["counter"], steps[done]["counter"]
        has_reset = any(after[name].number < before[name].number for name in before.keys() & after)
        begins_epoch = has_reset or any(batch.is_first for batch in steps[done].batches)
        return done > 0.75 * len(steps), begins_epoch, abs(done - 0.4 * len(steps))

    return min((done for done in candidates if 0 < done < len(steps)), key=cost, default=0)


def find_earlier_output(job: JobRecords) -> Iterator[tuple[str, ...]]:
    """Yield sets of glob patterns for files from which the job may have resumed the user's run."""
    events = job.select("read", "load")
    if job.root and not job.failure:  # then only a file that it loads into a module, or rewrites
        written = {name_family(event.path) for event in job.select("write")}
        loaded = max(
            (n for n, e in enumerate(events) if e.action == "load" and not e.step), default=0
        )
        events = [e for n, e in enumerate(events) if n < loaded or name_family(e.path) in written]
    reads = (event.path for event in events if event.action == "read")
    paths = list(filter(os.path.isfile, reads))
    families = tuple(dict.fromkeys(map(name_family, reversed(paths))))
    if families:
        yield families
    yield from islice(zip(families), 2)
    folders = dict.fromkeys(Path(path).parent for path in reversed(paths))
    yield from ((f"{glob.escape(str(folder))}/*",) for folder in folders if folder.name.strip("."))
