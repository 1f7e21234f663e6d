"""The restart rule, on generated sequences of attempts, against its statement in the manual."""

import random

import pytest

from mpidl.launch.supervisor.rule import MAX_IDLE, AttemptHistory, AttemptResult, decide_restart

OUTCOMES = {"exception": 12, "killed": 8, "stopped": 5, "evicted": 4, "canceled": 1, "finished": 1}


def draw_attempts(rng):
    progress = rng.random()
    can_resume = rng.random() < 0.9
    while True:
        yield AttemptResult(
            rng.choices(list(OUTCOMES), OUTCOMES.values())[0],
            cause=f"{rng.choice('AAB')} at {rng.getrandbits(32):#x} on GPU {rng.randrange(8)}",
            has_progressed=can_resume and rng.random() < progress,
            is_out_of_time=rng.random() < 0.2,
            can_resume=can_resume,
            can_fall_back=can_resume and rng.random() < 0.7,
        )


def expect(attempts, fallbacks):
    """Return the action and the fallback after the last attempt, from the whole sequence."""
    last = attempts[-1]
    progressed = [index for index, attempt in enumerate(attempts) if attempt.has_progressed]
    since = max(progressed, default=0)
    errors = [attempt.cause[0] for attempt in attempts[since:] if attempt.outcome == "exception"]
    is_bug = last.outcome == "exception" and (not progressed or errors.count(last.cause[0]) > 1)
    if (
        last.outcome in ("finished", "canceled")
        or (is_bug and (not last.can_fall_back or any(fallbacks[since:])))
        or not (last.can_resume or last.outcome == "evicted")
        or len(attempts) - 1 - max(progressed, default=-1) >= MAX_IDLE
    ):
        return "end", False
    stays = last.outcome in ("exception", "killed") and not last.is_out_of_time
    return "restart" if stays else "requeue", is_bug


def test_submitted_jobs_follow_the_rule():
    seen = set()
    for seed in range(3000):
        history = AttemptHistory()
        attempts = []
        fallbacks = []
        for attempt in draw_attempts(random.Random(seed)):
            attempts.append(attempt)
            decision = decide_restart(history, attempt)
            assert (decision.action, decision.falls_back) == expect(attempts, fallbacks), seed
            seen.add((decision.action, decision.falls_back, decision.reason))
            if decision.action == "end":
                break
            history = decision.history
            fallbacks.append(decision.falls_back)
    assert len(seen) == 9  # every possible decision


@pytest.mark.parametrize("most", [0, 1, 9])
def test_max_restarts_counts_all_failures_as_torchrun_does(most):
    for seed in range(200):
        history = AttemptHistory()
        for restarts, attempt in enumerate(draw_attempts(random.Random(seed))):
            decision = decide_restart(history, attempt, most)
            has_failed = attempt.outcome in ("exception", "killed", "evicted")
            assert decision.action == ("restart" if has_failed and restarts < most else "end")
            if decision.action == "end":
                break
            history = decision.history
