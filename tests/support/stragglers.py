"""Checks the advice about a straggler on recorded step times, whatever the machine's load."""

from dataclasses import replace

from mpidl.report import page
from mpidl.report.advice import advise
from mpidl.report.facts import read_facts


def report_with_slow_rank(folder, slow):
    """Return the report of a real run, as if one rank had recorded three times the others' time."""
    facts = read_facts(folder)
    assert facts.ranks[slow].computing > 0
    ranks = [
        replace(rank, seconds={"forward": 30.0 if rank.number == slow else 10.0})
        for rank in facts.ranks
    ]
    facts = replace(facts, ranks=ranks)
    return page.render([facts], [advise(facts)])
