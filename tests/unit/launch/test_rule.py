"""The restart rule, on generated sequences of attempts, against its statement in the manual."""

import random

import pytest

from mpidl.launch.supervisor.rule import AttemptHistory, AttemptResult, decide_restart

OUTCOMES = {"exception": 12, "killed": 8, "stopped": 5, "evicted": 4, "canceled": 1, "finished": 1}
PAUSES = [5, 30, 120]


def draw_attempts(rng):
    progress = rng.choice([0, rng.random(), rng.random()])
    outages = rng.choice([0, 0.2, 0.97])
    can_resume = rng.random() < 0.9
    while True:
        outcome = rng.choices(list(OUTCOMES), OUTCOMES.values())[0]
        if is_outage := rng.random() < outages:
            outcome = rng.choice(["exception", "killed"])
        yield AttemptResult(
            outcome,
            cause=f"{rng.choice('AAB')} at {rng.getrandbits(32):#x} on GPU {rng.randrange(8)}",
            has_progressed=can_resume and rng.random() < progress,
            is_out_of_time=rng.random() < 0.2,
            can_resume=can_resume,
            can_fall_back=can_resume and rng.random() < 0.7,
            is_final=rng.random() < 0.03,
            bad_node=rng.choice(["", "", "node"]),
            is_outage=is_outage,
        )


def expect(attempts, earlier, most):
    """Return the action after the last attempt and its details, from the whole sequence."""
    last = attempts[-1]
    progressed = [index for index, attempt in enumerate(attempts) if attempt.has_progressed]
    since = max(progressed, default=0)
    recent = [attempt for attempt in attempts[since:] if not attempt.is_outage]
    outages = len(attempts[since:]) - len(recent)
    idle = sum(not each.has_progressed and each.outcome != "canceled" for each in recent)
    errors = [attempt.cause[0] for attempt in recent if attempt.outcome == "exception"]
    has_raised = last.outcome == "exception" and not last.is_outage
    is_bug = has_raised and (not progressed or errors.count(last.cause[0]) > 1)
    details = {}
    if is_bug and last.can_fall_back and not any(each.falls_back for each in earlier[since:]):
        details = {"falls_back": True}
    if last.outcome in ("finished", "canceled") or last.is_final:
        return "end", {}
    if most is not None:  # as torchrun, which counts all failures
        if last.outcome == "stopped" or len(earlier) >= most:
            return "end", {}
        return "restart", {"pause": PAUSES[:outages][-1]} if last.is_outage else details
    if not (last.can_resume or last.outcome == "evicted"):
        return "end", {"reason": True}
    if last.is_outage:
        if outages % 4 and not last.is_out_of_time:
            return "restart", {"pause": PAUSES[outages % 4 - 1]}
        return ("requeue", {}) if outages <= 12 else ("end", {"reason": True})
    if is_bug and last.bad_node and not any(each.excluded for each in earlier):
        return "requeue", {"excluded": last.bad_node}
    if (is_bug and not details) or idle >= 5:
        return "end", {"reason": True}
    stays = last.outcome in ("exception", "killed") and not last.is_out_of_time
    return "restart" if stays else "requeue", details


def check_sequences(count, most=None):
    """Return the kinds of decisions that have occurred."""
    seen = set()
    for seed in range(count):
        history = AttemptHistory()
        attempts = []
        earlier = []
        for attempt in draw_attempts(random.Random(seed)):
            attempts.append(attempt)
            decision = decide_restart(history, attempt, most)
            fields = {name: getattr(decision, name) for name in ("falls_back", "excluded", "pause")}
            fields["reason"] = bool(decision.reason)
            details = {name: value for name, value in fields.items() if value}
            expected = expect(attempts, earlier, most)
            assert (decision.action, details) == expected, seed
            seen.add((decision.action, *details))
            if decision.action == "end" and attempt.outcome != "canceled":  # SLURM may requeue it
                break
            history = decision.history
            earlier.append(decision)
    return seen


def test_submitted_jobs_follow_the_rule():
    assert len(check_sequences(1500)) == 8  # every possible decision


@pytest.mark.parametrize("most", [0, 1, 9])
def test_max_restarts_counts_all_failures_as_torchrun_does(most):
    assert len(check_sequences(200, most)) == (4 if most else 1)
