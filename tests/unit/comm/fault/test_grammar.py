"""Which faults the words of --simulate mean, and how wrong ones are refused."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.comm.fault.injection import KINDS, PLACES, REMEDY, Fault, parse
from mpidl.errors import ConfigError
from tests.support.raising import raises


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("kill:2@step=50", ("kill", (2,), "step", 50)),
        ("hang:1@evaluate", ("hang", (1,), "evaluate", 1)),
        ("slow:3x5", ("slow", (3,), "step", 1, 0.0, 5.0)),
        ("full:checkpoint", ("full", (), "checkpoint", 1)),
        ("nan:0@step=7", ("nan", (0,), "step", 7)),
        ("stop:1@checkpoint+0.05", ("stop", (1,), "checkpoint", 1, 0.05)),
        ("kill:0,2@reduce=9", ("kill", (0, 2), "reduce", 9)),
    ],
)
def test_a_fault_is_read(text: str, fault: tuple[object, ...]) -> None:
    assert parse(text, 4) == (Fault(text, *fault),)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no fault"),
        ("seed=3", "no fault"),
        ("kil:1", "'kill'"),
        ("kill", "rank"),
        ("kill:4", "rank 4"),
        ("kill:1@evalute", "'evaluate'"),
        ("kill:1@step=9..3", r"step .*9\.\.3"),
        ("kill:1x3", "factor"),
        ("slow:1", "factor"),
        ("slow:1x1", "factor"),
        ("kill:1@step=x", "invalid"),
        ("kill:-1", "invalid"),
    ],
)
def test_what_cannot_be_said_is_refused(text: str, message: str) -> None:
    with raises(ConfigError, option="--simulate", agreed=True) as caught:
        parse(text, 4)
    error = caught.value  # the generic remedy contains most of the terms
    assert re.search(message, error.what + error.remedy.replace(REMEDY, ""))


def test_random_ranks_and_steps_follow_the_seed() -> None:
    drawn = {parse(f"kill:any@reduce=10..90 seed={seed}", 64)[0] for seed in range(50)}
    assert len({fault.ranks for fault in drawn}) > 10 and len({one.step for one in drawn}) > 10
    assert all(10 <= fault.step <= 90 for fault in drawn)
    assert parse("kill:any@step=1..99 seed=4", 64) == parse("kill:any@step=1..99 seed=4", 64)


@pytest.mark.slow
@given(
    st.text(max_size=40)
    | st.from_regex(rf"({'|'.join(KINDS)}):[0-9a-z,]*x?\d*@({'|'.join(PLACES)})=?[\d.+]*")
)
def test_any_text_is_faults_or_an_error_of_ours(text: str) -> None:
    try:
        faults = parse(text, 3)
    except ConfigError as error:
        assert error.option == "--simulate"
    else:
        assert faults
        assert all(fault.kind in KINDS and fault.place in PLACES and str(fault) for fault in faults)
