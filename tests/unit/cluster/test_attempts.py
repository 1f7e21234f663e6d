"""The supervisor acts on what has truly ended each attempt, over sequences of allocations.

The restart rule, which turns such facts into actions, has its reference in `launch/test_rule.py`.
"""

import errno
import os
import random
import sys
from functools import partial
from itertools import pairwise

import pytest
from msgspec.structs import replace

from mpidl.cluster import allocation
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.launch.supervisor.request import SupervisedRank
from mpidl.launch.supervisor.rule import AttemptHistory, decide_restart
from tests.support.cluster import simulated
from tests.support.cluster.simulated import CRASH_STATUSES, FATES, LIMIT, NOTICE, Cluster

KINDS = ["train", "predict", "state", "patterns", "plain"]


@pytest.fixture
def submit(tmp_path, monkeypatch):
    return partial(Cluster, tmp_path, monkeypatch, random.Random(0))


def draw_cluster(seed, folder, patch):
    rng = random.Random(seed)
    kind = KINDS[seed % 5]
    common = [FATES[seed % len(FATES)], *rng.sample([*FATES, *["bug", "limit"] * 4], 2)]
    progress = rng.choice([0, 0.2, 0.5])
    fates = [("crash", True)] * rng.choice([0, 2, 2]) * (kind != "plain")
    for fate in [common[0], *rng.choices(common, k=6)]:
        if "outage" not in fate or len(fates) < 6:
            fates.append((fate, rng.random() < progress, rng.random() < 0.4))
    warning, options = rng.choice(
        [
            ("signal", {"rank_command": ""}),
            ("signal", {}),
            ("", {}),
            ("note", {"scheduler": "lsf"}),
            ("", {"scheduler": "pbs", "seconds": LIMIT}),
        ]
    )
    options["launcher"] = rng.choice(["srun", *CRASH_STATUSES])
    cluster = Cluster(folder, patch, rng, kind, fates, **options)
    cluster.warning = warning
    return cluster


def find_truth(ranks, kind):
    has_progressed = ranks.works
    if kind == "plain":  # it is trusted to have saved if it stops after the warning
        has_progressed = ranks.fate == "limit" and not ranks.hangs
    is_restart = ranks.started > 1000
    return replace(
        ranks.truth,
        has_progressed=has_progressed,
        can_resume=kind != "plain" or has_progressed or (ranks.truth.is_outage and is_restart),
        can_fall_back=len(ranks.found) > 1 and not ranks.works and ranks.fate != "unreadable",
    )


@pytest.mark.parametrize("seed", range(3 * len(FATES)))
def test_drawn_attempts_are_followed_by_what_the_rule_says(seed, tmp_path, monkeypatch, capfd):
    cluster = draw_cluster(seed, tmp_path, monkeypatch)
    while (status := cluster.allocate()) in (None, 75, 143):  # SLURM may requeue after SIGTERM
        assert status != 75 or cluster.kind == "plain" or cluster.job.can_resume
        if status != 143:
            assert cluster.notes.read("status") is None
    history = AttemptHistory()
    for ranks, following in pairwise([*cluster.attempts, None]):
        truth = find_truth(ranks, cluster.kind)
        if ranks.hangs and ranks.fate in ("limit", "preempt"):  # spared unless they can continue
            stopped = replace(truth, outcome=simulated.ENDINGS[ranks.fate][0])
            assert ranks.is_terminated == (decide_restart(history, stopped).action == "requeue")
        decision = decide_restart(history, truth)
        history = decision.history
        if ranks.fate == "limit":
            assert NOTICE - 2 <= ranks.warned <= NOTICE
        if ranks.hangs and ranks.fate in ("limit", "cancel"):
            assert ranks.ended - ranks.started > {"limit": NOTICE, "cancel": 28}[ranks.fate]
        if ranks.fate == "cancel":
            continue
        assert (decision.action == "end") == (following is None)
        if following is None:
            break
        assert following.allocation - ranks.allocation == (decision.action == "requeue")
        if decision.action == "requeue" and ranks.fate != "power cut":
            assert following.excluded == decision.excluded
        elif decision.action == "restart":
            assert 0 <= following.started - ranks.ended - decision.pause < 4
        if not ranks.works:
            assert following.found == ranks.found[decision.falls_back :]
    assert status == (1 if truth.status == 75 else truth.status)
    printed = capfd.readouterr()
    assert decision.reason in printed.err
    assert printed.out == "result\n" * (not status and not cluster.options.run)
    if decision.reason and cluster.kind in ("train", "state"):
        assert max(cluster.list_steps(), default=0) == cluster.step
    if truth.outcome != "canceled":
        assert int(cluster.notes.read("status")) == status
        left = {path.suffix for path in (tmp_path / "notes").iterdir()} - {".status", ".closed"}
        assert left <= ({".run", ".saved"} if cluster.options.run else set())
    count = len(cluster.attempts)
    cluster.allocate()  # a finished job never runs again, but a failed one may
    assert (len(cluster.attempts) == count) == (status == 0)


@pytest.mark.parametrize(
    ("fates", "steps"),
    [
        ([["limit"], ["bug"]], [2, 1]),
        ([["power cut"], ["bug"]], [2, 1]),
        ([["cancel"]], [2, 1]),
        ([["bug", True], ["cancel"]], [3, 1]),
    ],
)
def test_a_fallback_is_undone_unless_it_helps(fates, steps, submit):
    cluster = submit("train", [["crash", True], ["bug", True], ["bug"], *fates])
    while cluster.allocate() in (None, 75):
        assert cluster.list_steps() == [1]
    assert (cluster.attempts[3].found, cluster.list_steps()) == ([1], steps)


@pytest.mark.parametrize(("event", "status"), [("cancel", 143), ("preempt", 75)])
@pytest.mark.parametrize("fates", [[["outage"]] * 3, [["lost node", False, True]]])
def test_pauses_and_probes_end_with_the_allocation(event, status, fates, submit):
    cluster = submit("train", fates)
    cluster.events[cluster.now + 20 * len(fates)] = event
    assert (cluster.allocate(), len(cluster.attempts)) == (status, len(fates))


@pytest.mark.parametrize("notice", [4, 30, 70, 200, 900])
def test_ranks_that_hang_get_all_but_a_reserve(notice, submit, monkeypatch):
    monkeypatch.setattr(simulated, "NOTICE", max(notice, 20))
    cluster = submit("train", [["limit", True, True]], notice=notice)
    monkeypatch.setattr(allocation, "POLL_SECONDS", 0.5)
    cluster.warning = ""
    assert cluster.allocate() == 75
    (ranks,) = cluster.attempts
    assert ranks.warned == min(notice, LIMIT / 2)
    assert cluster.end - ranks.ended - 0.5 == {4: 2, 30: 4, 70: 7}.get(notice, 10)
    assert abs(cluster.job.seconds_left - (cluster.end - cluster.now)) < 4


@pytest.mark.parametrize("change", ["extend", "suspend"])
def test_the_warning_follows_a_later_limit(change, submit, monkeypatch):
    def postpone(ending):
        cluster.end += 300
        cluster.now += 300 * (change == "suspend")

    options = {"scheduler": "pbs", "seconds": LIMIT} if change == "suspend" else {}
    cluster = submit("train", [["limit", True]], **options)
    cluster.warning = ""
    monkeypatch.setattr(cluster, "announce", postpone)
    assert cluster.allocate() == 75 and NOTICE - 2 <= cluster.attempts[0].warned <= NOTICE + 20


@pytest.mark.parametrize("command", ["", "train"])
def test_a_canceled_server_is_warned_and_finishes_its_requests(command, submit):
    cluster = submit("train", [["finish"], ["cancel", True]], service=True, rank_command=command)
    assert (cluster.allocate(), cluster.step) == (143, 1)


@pytest.mark.parametrize(("kind", "left"), [("own", 5), ("state", 35)])
def test_an_early_warning_costs_no_time_of_a_script_with_its_own_files(
    kind, left, submit, monkeypatch
):
    cluster = submit(kind, [["limit", True, True]])
    monkeypatch.setattr(CheckpointTracker, "list_resumed", lambda _: [f"{cluster.folder}/last.pt"])
    cluster.early = 30
    assert cluster.allocate() == 75
    assert cluster.end - cluster.attempts[0].ended == pytest.approx(left, abs=10)
    assert (cluster.notes.read("must-load") is not None) == (kind == "own")


@pytest.mark.parametrize(
    ("fate", "is_seeded", "attempts"),
    [
        ("crash", True, 6),
        ("crash", False, 10),
        ("bug", True, 2),
        ("bug", False, 6),
        ("SystemExit", False, 1),
    ],
)
def test_a_script_that_only_rewrites_its_file_ends(fate, is_seeded, attempts, submit, monkeypatch):
    def rewrite():
        path.write_text("same" if is_seeded else str(cluster.now))
        os.utime(path, (cluster.now, cluster.now))

    cluster = submit("own", [[fate, True]] * 9)
    path = cluster.folder / "last.pt"
    monkeypatch.setitem(simulated.ERRORS, "SystemExit", {})
    monkeypatch.setattr(CheckpointTracker, "list_resumed", lambda _: [str(path)])
    monkeypatch.setattr(cluster, "save", rewrite)
    cluster.allocate()
    assert len(cluster.attempts) == attempts


@pytest.mark.parametrize(
    ("scheduler", "earlier", "status"), [("slurm", 19, 75), ("slurm", 20, 1), ("pbs", 0, 1)]
)
def test_a_full_disk_does_not_requeue_forever(scheduler, earlier, status, submit, monkeypatch):
    cluster = submit("train", [["exit"]] * 4, scheduler=scheduler, rank_command="")
    cluster.allocations = earlier
    monkeypatch.setattr(JobNotes, "write", lambda *_: OSError(errno.ENOSPC, "No space left"))
    assert (cluster.allocate(), len(cluster.attempts)) == (status, 4)


def test_ranks_get_their_variables_as_arguments(submit, monkeypatch):
    monkeypatch.setitem(simulated.EXITS, "exit", (2, "exception"))
    cluster = submit("train", [["exit"]], rank_words=2)
    assert cluster.allocate() == 2
    (command,) = cluster.commands
    assert command[:3] == ["launcher", "mpidl", "train"] and "MPIDL_SAVED" in str(command)


@pytest.mark.parametrize(("wrapper", "warned"), [("container", 24), ("launcher", 49), ("", 49)])
def test_a_signal_waits_for_a_container_to_start(wrapper, warned, submit):
    cluster = submit("state", [["preempt", True]], wrapper=wrapper, rank_command="")
    assert (cluster.allocate(), cluster.attempts[0].warned) == (75, warned)


def test_the_batch_script_and_the_ranks_get_their_facts(submit, monkeypatch, tmp_path):
    cluster = submit("train", [["stop"], ["hardware"]])
    cluster.allocate()
    words = "--scheduler=slurm --launcher=srun --signal=: --notice=40 --rank-command=train"
    words += " --ranks=6 --nodes=2 --wrapper=launcher -- srun"
    monkeypatch.setattr(sys, "argv", ["", f"--notes={cluster.notes.prefix}", *words.split()])
    with (tmp_path / "cause").open("w") as file:
        monkeypatch.setattr(allocation, "CAUSE_DESCRIPTOR", file.fileno())
        assert allocation._main() == 75
    cause, *lines = (tmp_path / "cause").read_text().splitlines()
    assert "hardware" in cause and lines == ["yes", "node7", f"{cluster.end - cluster.now:.0f}"]
    request = SupervisedRank.find(cluster.notes, "train").request
    assert (request.ranks, request.nodes, request.is_wrapped) == (6, 2, True)


@pytest.mark.parametrize(("launcher", "polls"), [("srun", 0), ("openmpi", 6)])
def test_a_silent_scheduler_is_rarely_asked_and_not_blamed(launcher, polls, submit, monkeypatch):
    def ask(timeout):
        times.append(cluster.now - 1000)
        return simulated.AllocationState(is_silent=True)

    times = []
    cluster = submit("train", [["limit"], ["bug"]], launcher=launcher)
    monkeypatch.setattr(cluster, "inspect_allocation", ask)
    assert (cluster.allocate(), cluster.job.seconds_left) == (75, NOTICE)
    assert sum(0 < time < 240 for time in times) == polls
    assert cluster.allocate() == 1


def test_a_later_notice_can_only_bring_the_deadline_forward(submit):
    cluster = submit("train", [["stop"]])
    cluster.allocate()
    clock = allocation.AllocationClock(cluster.options, cluster.signals)
    cluster.announce("preempt")
    for grace, expected in [(200, (200, "200")), (300, (200, "200")), (50, (75, "50"))]:
        cluster.now += 10
        cluster.end = cluster.now + grace
        clock.query()
        assert (clock.deadline, cluster.notes.read("limit")) == expected


@pytest.mark.parametrize(("fate", "status"), [("limit", 0), ("preempt", 75)])
def test_a_script_without_checkpoints_may_use_its_last_seconds(fate, status, submit, capfd):
    assert submit("plain", [[fate, False, True]]).allocate() == status
    assert capfd.readouterr().err.count("--checkpoints") == (fate == "limit")
