"""The file that records the interface of every release, and of the working tree ("present").

Its first line names these lists in order. Each other line has three fields, separated by tabs: a
public name, the lists in which it has these facts (such as "0.3.0-0.5.0 0.9.0-present"), and the
facts as JSON. A name has one line for each form that it has had.
"""

from itertools import groupby
from pathlib import Path

PATH = Path(__file__).parent / "lists" / "interface.txt"
PRESENT = "present"


def read_lists(path=PATH):
    """Return {list: {public name: facts as JSON}}."""
    header, *lines = path.read_text().splitlines()
    order = header.split()
    lists = {release: {} for release in order}
    for line in lines:
        name, spans, facts = line.split("\t")
        for span in spans.split():
            first, _, last = span.partition("-")
            for release in order[order.index(first) : order.index(last or first) + 1]:
                lists[release][name] = facts
    return lists


def write_lists(lists, path=PATH):
    """Store a result of `read_lists`."""
    releases = {}
    for release, entries in lists.items():
        for entry in entries.items():
            releases.setdefault(entry, set()).add(release)
    lines = [" ".join(lists)]
    for name, facts in sorted(releases, key=lambda entry: entry[0]):
        groups = groupby(lists, releases[name, facts].__contains__)
        runs = [list(run) for is_listed, run in groups if is_listed]
        spans = [f"{run[0]}-{run[-1]}" if len(run) > 1 else run[0] for run in runs]
        lines.append("\t".join([name, " ".join(spans), facts]))
    path.write_text("\n".join(lines) + "\n")
