"""The words that say which faults to simulate: "kill:2@step=50 hang:1@evaluate slow:3x5"."""

from __future__ import annotations

import re
from collections.abc import Mapping
from random import Random
from typing import NamedTuple

from mpidl.comm.monitoring.phases import PHASES
from mpidl.errors import ConfigError, nearest

KINDS: Mapping[str, str] = {
    "kill": "ends at once, as by kill -9",
    "stop": "is stopped, as by SIGSTOP",
    "hang": "hangs in Python",
    "slow": "computes so many times slower from there on",
    "full": "finds the disk full from there on",
    "nan": "computes a loss that is not a number",
    "error": "raises an exception",
    "clock": "sees the time of day jump back by an hour",
}
# Phases in which a fault can begin, and collectives: between two messages of one.
PLACES = (
    *("step", *(phase for phase in PHASES if phase != "finish")),
    *("reduce_scatter", "all_gather", "all_reduce"),
)
_FAULT = re.compile(
    r"(?P<kind>[a-z]+)"
    r"(?::(?P<ranks>any|\d{1,7}(?:,\d{1,7})*)(?:x(?P<factor>\d{1,4}(?:\.\d{1,3})?))?)?"
    r"(?:[@:](?P<place>[a-z_]+)(?:=(?P<first>\d{1,9})(?:\.\.(?P<last>\d{1,9}))?)?"
    r"(?:\+(?P<delay>\d{1,4}(?:\.\d{1,6})?))?)?"
)
_SEED = re.compile(r"seed=(\d{1,18})")
OPTION = "--simulate"
REMEDY = (
    'write KIND:RANK@PLACE, for example "kill:2@step=50", "hang:1@evaluate", "slow:3x5", '
    '"full:checkpoint", "kill:any@reduce=10..90 seed=7" (docs/how-to/resuming.md)'
)


class Fault(NamedTuple):
    """A fault to simulate.

    Attributes:
        text: The words of the fault, as the user wrote them.
        kind: What happens, one of `KINDS`.
        ranks: Ranks that have the fault; empty for all.
        place: Point of a step at which it happens, one of `PLACES`.
        step: First step in which it can happen.
        delay: Seconds between that point and the fault.
        factor: How many times slower the ranks become, for "slow".
    """

    text: str
    kind: str
    ranks: tuple[int, ...]
    place: str
    step: int
    delay: float = 0.0
    factor: float = 1.0

    def __str__(self) -> str:
        """For people: "rank 2 ends at once, as by kill -9 (reduce, from step 50 on)"."""
        who = f"rank {', '.join(map(str, self.ranks))}" if self.ranks else "every rank"
        what = KINDS[self.kind].replace("so many", f"{self.factor:g}")
        where = f"at step {self.step}" if self.place == "step" else self.place
        where += f", from step {self.step} on" if self.place != "step" and self.step > 1 else ""
        return f"{who} {what} ({where}{f', after {self.delay:g} s' if self.delay else ''})"


def parse(text: str, ranks: int) -> tuple[Fault, ...]:
    """Read faults separated by spaces.

    What is random (the rank "any", a step of "10..90") is drawn from `seed=N`, alike on all ranks.

    Args:
        text: Words of `--simulate`.

    Raises:
        ConfigError: Some word is none; every rank comes to the same result.
    """
    words = text.split()
    seeds = [found[1] for word in words if (found := _SEED.fullmatch(word))]
    wanted = [word for word in words if not _SEED.fullmatch(word)]
    if not wanted:
        raise _refuse("names no fault", text)
    return tuple(
        _read(word, ranks, Random(f"{'-'.join(seeds)}/{index}/{word}"))
        for index, word in enumerate(wanted)
    )


def _read(word: str, ranks: int, random: Random) -> Fault:
    found = _FAULT.fullmatch(word)
    kind = word.partition(":")[0].partition("@")[0]
    if kind not in KINDS:
        raise _refuse(f"there is no fault {kind!r}", word, nearest(kind, KINDS))
    if found is None:
        raise _refuse("cannot be understood", word)
    place = found["place"] or "step"
    if place not in PLACES:
        raise _refuse(f"there is no place {place!r}", word, nearest(place, PLACES))
    struck = _ranks(found["ranks"], kind, ranks, random, word)
    first = int(found["first"] or 1)
    last = int(found["last"] or first)
    if last < first:
        raise _refuse(f"no step lies in {first}..{last}", word)
    factor = float(found["factor"] or 1)
    if (kind == "slow") != (found["factor"] is not None) or (kind == "slow" and factor <= 1):
        raise _refuse('"slow", and no other fault, has a factor above 1: slow:3x5', word)
    step = random.randint(first, last)
    return Fault(word, kind, struck, place, step, float(found["delay"] or 0), factor)


def _ranks(text: str | None, kind: str, ranks: int, random: Random, word: str) -> tuple[int, ...]:
    if text is None:
        if kind == "full":  # the ranks write to one file system
            return ()
        raise _refuse("does not say which rank", word)
    struck = (random.randrange(ranks),) if text == "any" else tuple(map(int, text.split(",")))
    if max(struck) >= ranks:
        raise _refuse(f"there is no rank {max(struck)}: the job has {ranks}, from 0 on", word)
    return struck


def _refuse(what: str, word: str, remedy: str = REMEDY) -> ConfigError:
    return ConfigError(what, where=f"{OPTION} {word!r}", option=OPTION, remedy=remedy, agreed=True)
