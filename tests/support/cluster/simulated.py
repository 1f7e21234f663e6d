"""A simulated clock, scheduler and set of ranks for tests of `mpidl.cluster.allocation`.

The ranks read and write the same notes as real ones, so a note that the supervisor leaves behind or
omits has its real effect. Each attempt meets one fate, and records what has truly happened.
"""

import errno
import math
import signal
import subprocess
from collections import deque
from pathlib import Path
from types import SimpleNamespace

from mpidl.checkpoint.job_progress import note_resumable, note_saved
from mpidl.checkpoint.retention import checkpoint_path, list_checkpoints, step_in_name
from mpidl.cluster import allocation
from mpidl.cluster.schedulers.base import AllocationState
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.supervisor.notes import JobNotes, note_progress
from mpidl.launch.supervisor.request import SupervisedRank
from mpidl.launch.supervisor.rule import AttemptResult

LIMIT = 600
NOTICE = 40
GRACE = 50
SAVE_SECONDS = 6
CRASH_STATUSES = {"srun": [143, 137], "hydra": [9], "intel": [255], "openmpi": [-9, 137]}
ERRORS = {
    "bug": {},
    "other bug": {},
    "unreadable": {"errno": str(errno.EACCES)},
    "final": {"final": ""},
    "hardware": {"hardware": "node7"},
    "required hardware": {"hardware": "node1"},
    "outage": {"outage": "EIO"},
}
# The launcher's exit status, and the outcome and status that it stands for
EXITS = {
    "silent": (0, "killed", 76),
    "lost rank": (14, "killed", 14),
    "lost node": (16, "evicted", 16),
    "interrupt": (130, "canceled", 130),
    "stop": (75, "stopped", 75),
    "early signal": (138, "stopped", 138),
    "exit": (128, "exception", 128),
    "unnoted outage": (74, "exception", 1),
    "no controller": (1, "evicted", 1),
}
ENDINGS = {"limit": ("stopped", 75), "preempt": ("evicted", 75), "cancel": ("canceled", 143)}
FATES = [*ERRORS, *EXITS, *ENDINGS, "crash", "power cut", "split"]


class PowerCut(BaseException):
    """The supervisor's node has failed."""


class Process:
    """A process that runs a generator, whose result is its exit status."""

    pid = 1

    def __init__(self, cluster, program):
        self.returncode = None
        self.is_terminated = False
        self._cluster = cluster
        self._program = program

    def wait(self, seconds):
        try:
            if self.returncode is None:
                self._cluster.sleep(next(self._program) or seconds)
                raise subprocess.TimeoutExpired("", seconds)
        except StopIteration as end:
            self.returncode = end.value

    def terminate(self):
        self.is_terminated = True

    def kill(self):
        self.returncode = -signal.SIGKILL


class Ranks(Process):
    """One attempt. It saves work only if `works`, and ignores all warnings if it `hangs`."""

    def __init__(self, cluster, stdout, fate, works=False, hangs=False):
        super().__init__(cluster, self._run())
        self.fate = fate
        self.works = works and fate not in ("split", "no controller")
        self.hangs = hangs
        self.signals = 0
        self.started = self.ended = cluster.now
        self.allocation = cluster.allocations
        self.excluded = cluster.excluded
        self.found = cluster.list_steps()
        self.warned = None
        self.truth = AttemptResult(*ENDINGS.get(fate, ["finished"]))
        self._stdout = stdout

    def _run(self):
        cluster = self._cluster
        notes = cluster.notes
        self._reads_notes = bool(SupervisedRank.find(notes, "train"))
        assert self._reads_notes == bool(cluster.options.rank_command)
        if self._reads_notes and self.fate != "no controller":
            assert notes.claim("leader", "host 1"), "the ranks would take themselves for a copy"
        if cluster.kind == "state":
            note_resumable()
        yield
        assert not self._is_warned(), "the ranks would stop before their first step"
        if self.fate in ENDINGS:
            return (yield from self._run_until_warned())
        self._save()
        yield
        self.ended = cluster.now
        if self.fate == "split":
            notes.write("split", "several processes are rank 0")
            self.truth = AttemptResult("exception", 1, is_final=True)
            while self._reads_notes and not self.is_terminated:
                assert cluster.now < self.ended + 5
                yield
            return 1
        return self._end()

    def _save(self):
        if self.works:
            self._cluster.save()

    def _is_warned(self):
        has_note = self._reads_notes and self._cluster.notes.read("limit") is not None
        assert has_note + self.signals <= 1, "a second warning would interrupt the save"
        return has_note or self.signals or self.is_terminated

    def _run_until_warned(self):
        cluster = self._cluster
        is_canceled = self.fate == "cancel" and not cluster.options.service
        has_sigterm = is_canceled and cluster.options.launcher == "srun"
        cluster.announce(self.fate)
        while not (self._is_warned() or has_sigterm):
            yield 19 * (cluster.end - cluster.now > 2 * NOTICE)  # skips uneventful polls
        self.warned = cluster.end - cluster.now
        if self.hangs:
            self._save()
        saved = cluster.now + SAVE_SECONDS
        while self.hangs or cluster.now < saved:
            if not self.is_terminated or is_canceled:
                self.ended = cluster.now
                if not is_canceled and cluster.now > cluster.end - 2:
                    return self._finish()
            yield
        assert self.is_terminated == (is_canceled and not has_sigterm)
        assert not (is_canceled and self.signals) and (has_sigterm or self._is_warned())
        self._save()
        cluster.notes.write_ending(75)
        return 75

    def _finish(self):
        self.truth = AttemptResult("finished")
        if self._cluster.options.run:
            assert self._stdout is None
            self._cluster.notes.write("end")
        else:
            self._stdout.write(b"result\n")
            self._stdout.flush()
        return 0

    def _end(self):
        cluster = self._cluster
        fate = self.fate
        if fate == "power cut":
            self.truth = AttemptResult("evicted", 76)
            self.kill()
            raise PowerCut
        if fate == "finish":
            return self._finish()
        if fate in EXITS:
            status, *truth = EXITS[fate]
            self.truth = AttemptResult(*truth, cause=fate, is_outage="outage" in fate)
            return status
        self.truth = AttemptResult("killed", 137)
        if fate in ERRORS:
            status = 139 if fate == "other bug" else 1
            for note in ERRORS[fate].items():
                cluster.notes.write(*note)
            cluster.notes.write_ending(status, f"{fate} at {cluster.now:.0f}")
            facts = {"is_final": fate == "final", "is_outage": fate == "outage"}
            node = "node7" * (fate == "hardware")
            self.truth = AttemptResult("exception", status, fate, bad_node=node, **facts)
        return cluster.rng.choice(CRASH_STATUSES[cluster.options.launcher])


class Cluster:
    """Runs the allocations of one job.

    Args:
        kind: "train", "predict", or a script: with a "state", with checkpoint "patterns", with its
            "own" resume code, or "plain".
        fates: The arguments of `Ranks` for each attempt. The attempt after them finishes.
    """

    def __init__(self, folder, patch, rng, kind, fates, **options):
        self.folder = folder
        self.rng = rng
        self.kind = kind
        self.notes = JobNotes(str(folder / "notes/job"))
        self.now = 1000.0
        self.step = 0
        self.allocations = 0
        self.attempts = []
        self.commands = []
        self.excluded = ""
        self.events = {}  # the fates that the scheduler announces at given times
        self.warning = "signal"  # or "note", or "" if only a query shows the time limit
        self.early = 0  # seconds by which that warning comes too early
        self._fates = deque(fates)
        self._patch = patch
        given = {"scheduler": "slurm", "launcher": "srun", "notice": NOTICE, "signal": "warn"}
        given |= {"notes": self.notes.prefix, "rank-command": "train"}
        if kind not in ("train", "predict"):
            given["run"] = folder
        given |= {name.replace("_", "-"): value for name, value in options.items()}
        words = [f"--{name}" + f"={value}" * (value is not True) for name, value in given.items()]
        if kind == "patterns":
            words += ["--option=--checkpoints=*.h5", "--option=--restart-args={checkpoint}"]
            CheckpointTracker(folder).watch([f"{folder}/*.h5"])
        words += ["--probes", "all", "here", "--", "launcher", "mpidl", "train"]
        self.options = allocation._parse_options(words)
        commands = vars(subprocess) | {"Popen": self._start, "run": self._signal_ranks}
        patch.setattr(allocation, "subprocess", SimpleNamespace(**commands))
        patch.setattr(allocation, "time", self)
        patch.setattr(allocation, "POLL_SECONDS", 1)
        patch.setattr(allocation, "SCHEDULERS", {self.options.scheduler: lambda: self})
        patch.setenv("MPIDL_SAVED", str(self.notes.path("saved")))
        patch.setenv("SLURM_JOB_ID", "11")

    def allocate(self):
        """Run the supervisor once. Return its exit status, or None after a power cut."""
        self._patch.setenv("SLURM_RESTART_COUNT", str(self.allocations))
        self.allocations += 1
        self.end = self.now + LIMIT
        self.signals = deque()
        self._ending = "limit"
        self.notes.remove("warning")  # as the batch script does
        self.job = allocation.SubmittedJob(self.options, self.signals)
        try:
            status, cause = self.job.run()
        except PowerCut:
            return None
        assert bool(cause) == (status == 75)
        assert all(ranks.returncode is not None for ranks in self.attempts)
        self.excluded = self.job.excluded
        return status

    def list_steps(self):
        """Return the steps from which a restart could continue, newest first."""
        rejected = CheckpointTracker(self.folder).latest.rejected
        return [step_in_name(p) for p in list_checkpoints(self.folder) if str(p) not in rejected]

    def save(self):
        self.step += 1
        path = checkpoint_path(self.folder, self.step)
        if self.kind == "predict":
            note_progress(f"chunk {self.step}")
        elif self.kind == "own":
            Path(self.folder, "last.pt").write_text("x" * self.step)
        elif self.kind != "plain":
            path.write_text(str(self.step))
        if self.kind in ("train", "state"):
            note_saved(path, self.step)

    # --- the clock ---
    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        due = self.end - NOTICE - self.early if self._ending == "limit" else math.inf
        if self.now < due <= self.now + seconds:
            if self.warning == "signal":
                self.signals.append(signal.SIGUSR1)
            elif self.warning == "note":
                self.notes.write("warning")
        self.now += seconds
        if self.events and self.now >= min(self.events):
            self.announce(self.events.pop(min(self.events)))
        assert self.now < self.end, "the scheduler would kill the supervisor"

    # --- the scheduler ---
    def announce(self, ending):
        self._ending = ending
        if ending == "cancel":
            self.end = self.now + 36
            self.signals.append(signal.SIGTERM)
        elif ending == "preempt":
            self.end = self.now + GRACE
            if self.options.launcher == "srun" and self.options.run:
                self.notes.write("sigterm")
            elif self.options.launcher == "srun":
                self.signals.append(signal.SIGUSR1)

    def inspect_allocation(self, timeout):
        if self._is_fate("no controller"):
            return AllocationState(is_silent=True)
        if self._ending == "preempt":
            return AllocationState(grace=self.end - self.now)
        if self._ending == "cancel":
            return AllocationState(has_ended=self.options.scheduler == "slurm")
        return AllocationState(
            remaining=(self.end - self.now) * (self.options.scheduler == "slurm")
        )

    def exclude_node(self, node):
        return "" if node == "node1" else node

    # --- processes ---
    def _is_fate(self, fate):
        return any((r.fate, r.allocation) == (fate, self.allocations) for r in self.attempts[-1:])

    def _probe(self, nodes):
        yield
        if nodes == "all" and self._is_fate("lost node"):
            while self.attempts[-1].hangs:
                yield 10 * (self.now < self.attempts[-1].ended + 60)
            return 1
        return int(self._is_fate("no controller") or self._is_fate("exit"))

    def _start(self, command, stdout=None, **streams):
        if command[0] == "bash":
            return Process(self, self._probe(command[-1]))
        assert all(ranks.returncode is not None for ranks in self.attempts)
        assert len(self.attempts) < 30, "the job does not end"
        self.commands.append(command)
        fate = self._fates.popleft() if self._fates else ["finish"]
        self.attempts.append(Ranks(self, stdout, *fate))
        return self.attempts[-1]

    def _signal_ranks(self, command, **options):
        self.attempts[-1].signals += 1
