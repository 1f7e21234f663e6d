"""What to change in a run, and by which setting: rules over its facts."""

from __future__ import annotations

from collections.abc import Sequence

from mpidl.report.advice.cost import COST_RULES, crashed
from mpidl.report.advice.learning import LEARNING_RULES
from mpidl.report.advice.rule import Advice, Rule
from mpidl.report.advice.samples import DATA_RULES
from mpidl.report.facts import RunFacts

# What spoils a result comes before what costs time. Of each group only the first is said: the rules
# behind it see the consequences of the same cause.
GROUPS: Sequence[Sequence[Rule]] = (
    (crashed,),
    DATA_RULES,
    LEARNING_RULES,
    *((rule,) for rule in COST_RULES),
)


def advise(facts: RunFacts) -> list[Advice]:
    """All that the rules say."""
    found = (next(filter(None, (rule(facts) for rule in group)), None) for group in GROUPS)
    return [one for one in found if one is not None]
