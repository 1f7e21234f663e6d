"""Where the time of a run goes: by part and by rank, in messages, and beside what is predicted."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Sequence
from html import escape

from mpidl.report.charts import draw_bars
from mpidl.report.facts import PARTS, STEP, Rank, RunFacts

MOST_RANKS = 12  # that have a bar of their own
WORDS = list(PARTS.values())


def describe_parts(facts: RunFacts) -> str:
    """A bar for each rank, and the milliseconds of a step."""
    if not facts.steps or not any(rank.seconds for rank in facts.ranks):
        return ""
    chosen, note = _choose(facts.ranks)
    bars = [
        (f"rank {rank.number}", {PARTS[part]: own for part, own in rank.seconds.items()})
        for rank in chosen
    ]
    return draw_bars(bars, WORDS) + note + _table(facts) + _efficiency(facts)


def _choose(ranks: Sequence[Rank]) -> tuple[Sequence[Rank], str]:
    """All ranks if they are few, else the slowest ones, the one in the middle, and the fastest."""
    if len(ranks) <= MOST_RANKS:
        return ranks, ""
    order = sorted(ranks, key=lambda rank: -rank.computing)
    chosen = [*order[: MOST_RANKS - 2], order[len(order) // 2], order[-1]]
    return chosen, (
        f"<p>Of {len(ranks):,} ranks: the {MOST_RANKS - 2} that compute longest, the one in the "
        "middle, and the fastest.</p>"
    )


def _table(facts: RunFacts) -> str:
    """Of each part of a step: the middle rank, the slowest one, and the share of the step."""
    step = facts.step_seconds()
    rows = []
    for part in STEP:
        times = [rank.seconds.get(part, 0.0) / facts.steps for rank in facts.ranks]
        slowest = max(facts.ranks, key=lambda rank: rank.seconds.get(part, 0.0))
        middle = statistics.median(times)
        share = 100 * middle / step if step else 0
        cells = (PARTS[part], f"{1e3 * middle:.2f}", f"{share:.0f} %", f"{1e3 * max(times):.2f}")
        rows.append((*cells, f"rank {slowest.number}, {slowest.node}"))
    rows.append(("a step", f"{1e3 * step:.2f}", "", "", ""))
    head = "<tr><th>part</th><th>ms</th><th>share</th><th>slowest ms</th><th>where</th></tr>"
    body = "".join(
        f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in cells)}</tr>" for cells in rows
    )
    return f'<div class="scroll"><table>{head}{body}</table></div>'


def _efficiency(facts: RunFacts) -> str:
    """How much of a step is computing, measured and predicted."""
    step, ranks = facts.step_seconds(), len(facts.ranks)
    computing = statistics.fmean(rank.computing for rank in facts.ranks) / facts.steps
    if ranks < 2 or not step or not computing or not facts.parameters:
        return ""
    nodes = [rank.node for rank in facts.ranks]
    from mpidl.performance.machine import Machine
    from mpidl.performance.step import Work, plan_step

    machine = Machine(ranks_per_node=max(map(nodes.count, nodes)))
    planned = plan_step(machine, ranks, Work(4 * facts.parameters, computing))
    return (
        f"<p>Ranks compute in {100 * min(computing / step, 1):.0f} % of a step; <code>mpidl plan"
        f"</code> predicts {100 * planned.efficiency:.0f} % for this model on nodes with links of "
        "100 Gbit/s.</p>"
    )


def describe_exchanges(facts: RunFacts) -> str:
    """The last collectives of a rank by what they are and how they were done."""
    found: dict[tuple[str, str], list[tuple[int, float]]] = defaultdict(list)
    for one in facts.exchanges:
        if one.state == "done" and one.nbytes:
            name = (one.what, one.algorithm.replace("_", " "))
            found[name].append((one.nbytes, one.ended - one.begun))
    if not found:
        return ""
    head = "<tr><th>exchange</th><th>algorithm</th><th>number</th><th>bytes</th><th>ms</th></tr>"
    rows = []
    for (what, algorithm), calls in found.items():
        nbytes = statistics.median(size for size, _ in calls)
        seconds = statistics.median(took for _, took in calls)
        cells = (what, algorithm, f"{len(calls)}", f"{nbytes:,.0f}", f"{1e3 * seconds:.3f}")
        rows.append(f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in cells)}</tr>")
    sent = max((record.get("sent_bytes", 0) for record in facts.of_kind("step")), default=0)
    total = f"<p>A rank has sent {sent / 1e9:,.2f} GB in the newest job.</p>" if sent else ""
    note = "<p>The last ones of rank 0, in the middle of each kind.</p>"
    return f'{note}<div class="scroll"><table>{head}{"".join(rows)}</table></div>{total}'
