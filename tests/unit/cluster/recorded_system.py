"""Batch systems of many versions, as commands that answer from a file and refuse what they lack.

`install` puts the commands of a record (recorded/NAME.toml) into a folder. Each command calls
`run`. A record has a table for each command:

* takes: its options, with "=" where one takes a value. `extends` of a record names an older one,
  whose options it has too, but for those in `lost`.
* values: regular expressions for the values of options.
* answers: the first whose `with` are all given. Either a `text`, or `rows` of `fields`, printed as
  the option `format` says, or as JSON objects below the key `json`. `phase` is what mpidl is to
  make of a row. With `chosen`, only the rows of the jobs that are asked for are printed.
* directives: what options in a script begin with. A script that is submitted runs at once, with
  the variables in `job`: texts, or regular expressions whose group is taken from the options.
* starts: it starts ranks, which note their environment in the file `ranks`. `confined_by` are
  variables with which this version would give all ranks of a node the cores of one.
* launches: it checks its options, and then starts ranks if a command follows them.

A record of a site also has `library`, the version string of its MPI, and `absent`, the commands
that it lacks.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from pathlib import Path

RECORDS = Path(__file__).parent / "recorded"
RECORD, RANKS = "record.json", "ranks"
Record = dict  # each command imports this module, so it avoids slow imports such as typing
Given = dict[str, str]


def started(folder):
    """Return how the ranks of all jobs were started."""
    return [json.loads(line) for line in (folder / RANKS).read_text().splitlines()]


def load(name: str) -> Record:
    """A record with what it takes over from older ones."""
    import tomllib

    own = tomllib.loads((RECORDS / f"{name}.toml").read_text())
    return merge(load(own["extends"]), own) if "extends" in own else own


def merge(old: Record, new: Record) -> Record:
    """Both, where the new one wins; options are added."""
    found = old | new
    for key in old.keys() & new.keys():
        if isinstance(old[key], dict):
            found[key] = merge(old[key], new[key])
    if "takes" in old:
        kept = [word for word in old["takes"].split() if word not in new.get("lost", "").split()]
        found["takes"] = " ".join([*kept, *new.get("takes", "").split()])
    return found


def install(name: str, folder: Path) -> Record:
    """Put the commands of a record into a folder; the record."""
    from tests.support.mock_commands import PYTHON_SHEBANG, executable  # not in the commands

    record = load(name)
    (folder / RECORD).write_text(json.dumps(record))
    (folder / "recorded_system.py").write_text(Path(__file__).read_text())  # is compiled once
    commands = {key.split()[0] for key, value in record.items() if isinstance(value, dict)}
    for command in commands - set(record.get("absent", "").split()):
        executable(
            folder / command, f"{PYTHON_SHEBANG}import recorded_system\nrecorded_system.run()"
        )
    return record


def rows_of(answer: Record, fields: str) -> list[Given]:
    """The rows of an answer by field."""
    lines = answer.get("rows", "").strip().splitlines()
    return [dict(zip(fields.split(), shlex.split(line), strict=True)) for line in lines]


def find_command(record: Record, words: list[str]) -> tuple[str, list[str]]:
    """The table for a command line, such as "flux queue list", and the words behind it."""
    plain = [word for word in words if word != "--parent"]
    names = [" ".join(plain[:count]) for count in (3, 2, 1)]
    name = next((name for name in names if name in record), "")
    if not name:
        sys.exit(f"{words[0]}: no such command: {' '.join(words[1:])}")
    return name, plain[len(name.split()) :]


def read_options(words: list[str], about: Record, refusal: str) -> tuple[Given, list[str]]:
    """Options by name, and the words behind them; ends where one is unknown."""
    takes = set(about.get("takes", "").split())
    given: Given = {}
    while words and words[0].startswith("-") and words[0] != "--":
        name, equals, value = words.pop(0).partition("=")
        if f"{name}=" in takes and not equals:
            value = words.pop(0)
        elif f"{name}=" not in takes and (name not in takes or equals):
            sys.exit(refusal.format(option=name))
        if not re.fullmatch(about.get("values", {}).get(name, ".*"), value):
            sys.exit(refusal.format(option=f"{name}={value}"))
        given[name] = value
    return given, words


def show(row: Given, layout: str) -> str:
    """A row in the format of SLURM (%i), of Flux ({id}), or by names (of LSF and sacct)."""
    if "%" in layout:
        return re.sub(r"%(\w)", lambda found: row[found[1]], layout)
    if "{" in layout:
        return re.sub(r"\{([\w.]+)\}", lambda found: row[found[1]], layout)
    names = layout.partition(" delimiter=")[0]
    return "|".join(row[name] for name in re.split(r"[\s,]+", names))


def to_record(row: Given) -> tuple[str, dict[str, str | int]]:
    """The first field of a row, and the others, without those that are "-"."""
    (_, name), *others = row.items()
    numbers = re.compile(r"-?\d+")
    known = {key: value for key, value in others if value != "-"}
    return name, {k: int(v) if numbers.fullmatch(v) else v for k, v in known.items()}


def answer(about: Record, given: Given, words: list[str]) -> str:
    """What a command prints."""
    wanted = {*given, *words, *(f"{name}={value}" for name, value in given.items())}
    for one in about.get("answers", [about]):
        if not set(one.get("with", "").split()) <= wanted:
            continue
        if "rows" not in one:
            return str(one.get("text", ""))
        rows = rows_of(one, about["fields"])
        if about.get("chosen"):
            rows = [row for row in rows if next(iter(row.values())) in words]
        if "json" in about:
            return json.dumps({about["json"]: dict(map(to_record, rows))})
        return "\n".join(show(row, given[about["format"]]) for row in rows)
    sys.exit("no answer is recorded")


def run_script(about: Record, text: str, options: list[str], folder: Path) -> None:
    """Run a submitted script, as on the first node of its job."""
    import subprocess

    listed = " ".join(options)
    job: Given = {}
    for name, value in about["job"].items():
        found = [re.search(one, listed) for one in ([] if isinstance(value, str) else value)]
        texts = [one[1] for one in found if one] or ([value] if isinstance(value, str) else [])
        job |= {name: texts[0]} if texts else {}
    with open(folder / "log", "a") as log:
        environment = os.environ | job
        subprocess.run(["bash", "-c", text], env=environment, stdout=log, stderr=log, check=False)


def start_ranks(about: Record, words: list[str], folder: Path) -> None:
    """Note how ranks were started, and what they would have written."""
    confined = [name for name in about.get("confined_by", "").split() if name in os.environ]
    if confined:
        sys.exit(f"all ranks of a node have the cores of one, because of {confined}")
    with open(folder / RANKS, "a") as file:
        file.write(json.dumps({"words": words, "environment": dict(os.environ)}) + "\n")
    if "mpidl.cluster.probe.job" in words:
        report = words[words.index("mpidl.cluster.probe.job") + 1]
        Path(report).write_bytes((folder / "report").read_bytes())
    print("{}")


def main(words: list[str], folder: Path) -> None:
    """Be a command."""
    record = json.loads((folder / RECORD).read_text())
    if "version" in record.get(words[0], {}) and words[1:] in (["--version"], ["-V"], ["version"]):
        print(record[words[0]]["version"].format(record["version"]))
        return
    name, words = find_command(record, words)
    about = record[name]
    refusal = record["refusal"].replace("{command}", name)
    if "starts" in about:
        start_ranks(about, words, folder)
        return
    given, rest = read_options(list(words), about, refusal)
    if "launches" in about and rest:
        start_ranks(about, words, folder)
        return
    if "directives" in about:
        text = Path(rest[0]).read_text() if rest else sys.stdin.read()
        found = re.findall(rf"^{about['directives']} (.*)", text, re.MULTILINE)
        options = [word for line in found for word in shlex.split(line)]
        left = read_options(list(options), about, refusal)[1]
        if left:
            sys.exit(refusal.format(option=left[0]))
        run_script(about, text, options, folder)
    print(answer(about, given, rest))


def run() -> None:
    """Run the command that this process was started as."""
    main([Path(sys.argv[0]).name, *sys.argv[1:]], Path(sys.argv[0]).parent)
