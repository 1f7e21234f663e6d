"""Generates the tables of the manual from the code: python scripts/document.py [--check]

| page | from |
| --- | --- |
| docs/reference/commands.md | the parsers of the commands; mpidl.errors |
| docs/reference/settings.md | sections and registries of the configuration, of models.toml and of |
| | cluster.toml; mpidl.base.environment |
| docs/reference/formats.md | the importers of raw data |
| docs/reference/models.md | mpidl.task.metrics; the records of metrics.jsonl |
| docs/reference/compatibility.md | mpidl.migrations |
| docs/evidence/tables.md | scripts/published.py |
| docs/reference/api.md, api/ | signatures and docstrings, by scripts/api_reference.py |
| docs/architecture.md | the docstrings of the packages; their order in pyproject.toml |
| README.md | docs/evidence/tables.md, by scripts/speed_table.py |

The text between two markers of a page is replaced.
"""

from __future__ import annotations

import argparse
import ast
import re
import sys
import textwrap
import tomllib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from itertools import zip_longest
from pathlib import Path
from typing import Any

from mpidl.sync import STRATEGIES
from mpidl.sync.conflicts import CONFLICTS, FEATURES, ActiveFeatures, find_conflicts
from mpidl.sync.strategy import describe_strategy

sys.path.append(str(Path(__file__).parent.parent))  # for the declared interface in tests/

import api_reference
import msgspec
import published
import speed_table
from metric_meanings import MEANINGS

from mpidl.base.environment import VARIABLES
from mpidl.base.registry import Choice, Selection
from mpidl.cli.command import describe_command
from mpidl.cli.main import COMMANDS, load_command
from mpidl.cluster.profile import ClusterConfig
from mpidl.cluster.schedulers.base import Partition
from mpidl.config import Config
from mpidl.errors import LOST, STOPPED
from mpidl.importers.formats import IMPORTERS
from mpidl.migrations.opening import FORMATS
from mpidl.options import Section, describe, documented, is_section
from mpidl.serving.settings import ModelSettings, SecuritySettings, ServerSettings
from mpidl.task.metrics import is_larger_better
from mpidl.train.observers.events import RunTotals, StepRecord
from tests.interface import declared

ROOT = Path(__file__).parent.parent
REFERENCE = ROOT / "docs" / "reference"
PAGE = REFERENCE / "settings.md"
PAGES = (
    REFERENCE / "commands.md",
    PAGE,
    REFERENCE / "formats.md",
    REFERENCE / "models.md",
    REFERENCE / "combinations.md",
    REFERENCE / "compatibility.md",
    ROOT / "docs" / "evidence" / "tables.md",
    REFERENCE / "api.md",
    ROOT / "docs" / "architecture.md",
    ROOT / "README.md",
)
BLOCK = re.compile(r"(<!-- begin (\w+) -->\n).*?(<!-- end \2 -->)", re.DOTALL)
Row = tuple[str, str, str]  # key, default, meaning
IMPLIED = {  # a run with one of these features also has the listed ones
    "measured": ["shares"],
    "chunks": ["parallel"],
    "zero_bubble": ["parallel"],
    "encrypted_nodes": ["encrypted"],
    "other_optimizer": ["module_optimizers"],
    "closure": ["other_optimizer"],
}
SHARED = 3  # commands that have an argument in common, so that it is described once

# What each exit status of `mpidl` means
STATUSES = {
    0: "success",
    1: "an error, with one message on stderr; or `check`, `doctor`, `keys show`, `audit verify` "
    "or `reproduce` has found a problem",
    2: "invalid command line",
    3: "`policy check`: not allowed",
    STOPPED: "saved and stopped on a signal: continue with `train --resume`, or rerun `predict`",
    LOST: "timed out waiting for other ranks, which the message lists",
    130: "ended by Ctrl-C",
    141: "broken pipe, as in `mpidl look DATA | head`",
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--check", action="store_true", help="only check that it is up to date")
    args = parser.parse_args()
    files = {page: update(page.read_text()) for page in PAGES} | api_reference.pages()
    for page, text in files.items():
        if args.check and text != page.read_text():
            sys.exit(f"{page} is not up to date: run {sys.argv[0]}")
        page.write_text(text)


def update(text: str) -> str:
    """Return a page with its tables regenerated."""
    return BLOCK.sub(lambda match: f"{match[1]}\n{tables()[match[2]]}\n{match[3]}", text)


@cache
def tables() -> dict[str, str]:
    return {
        "commands": commands(),
        "options": command_options(),
        "statuses": statuses(),
        "importers": importers(),
        "metrics": metrics(),
        "records": records(),
        "settings": settings(),
        "serving": serving(),
        "cluster": cluster(),
        "variables": variables(),
        "formats": formats(),
        "matrix": strategy_matrix(),
        "conflicts": conflicts(),
        "packages": packages(),
        "api": api_reference.index(),
        "accuracy": published.summary(),
        "speed": speed_table.summarize(ROOT),
    }


def strategy_features() -> dict[str, ActiveFeatures]:
    """Return the features that each strategy has with its default options."""
    columns = {}
    for name in STRATEGIES:
        kind = STRATEGIES[name]
        for options in [{"stage": n} for n in (1, 2, 3)] if name == "zero" else [{}]:
            features = describe_strategy(kind, kind.Options(**options))
            title = " ".join([f"`{name}`", *map(str, options.values())])
            columns[title] = features | {"averaging": kind.averages_locally}
    return columns


def strategy_matrix() -> str:
    """Return the features that some strategy excludes; equal rows are joined."""
    columns = strategy_features()
    rows: dict[str, list[str]] = {}
    for name, feature in FEATURES.items():
        active = dict.fromkeys([name, *IMPLIED.get(name, ())], True)
        cells = ["no" if find_conflicts(each | active) else "" for each in columns.values()]
        if any(cells):
            rows.setdefault(" | ".join(cells), []).append(plain_brackets(feature.title))
    lines = [f"| | {' | '.join(columns)} |", "| --- " * (len(columns) + 1) + "|"]
    lines += [f"| {'; '.join(titles)} | {marks} |" for marks, titles in rows.items()]
    return "\n".join(lines) + "\n"


def conflicts() -> str:
    """Return the conflicts that the matrix does not show, grouped by their second feature."""
    shown = {name for each in strategy_features().values() for name in each if each[name]}
    shown.remove("altered_sums")  # options of allreduce have it too
    rows = [row for row in CONFLICTS if shown.isdisjoint(row[:2])]
    partners: dict[str, list[str]] = {}
    for row in rows:
        partners.setdefault(FEATURES[row.second].title, []).append(FEATURES[row.first].title)
    lines = ["| feature | conflicts with |", "| --- | --- |"]
    for title, others in partners.items():
        lines.append(plain_brackets(f"| {title} | {'; '.join(others)} |"))
    return "\n".join(lines) + "\n"


def plain_brackets(text: str) -> str:
    return re.sub(r"\[\w+\]", r"`\g<0>`", text)


def commands() -> str:
    """Return one row for each command."""
    lines = ["| command | purpose |", "| --- | --- |"]
    lines += [f"| `mpidl {name}` | {escape(text)} |" for name, text in COMMANDS.items()]
    return "\n".join(lines) + "\n"


def command_options() -> str:
    """Describe the arguments of each command and action; shared arguments are described once."""
    parsers = list(command_parsers())
    by_title = {title: dict(arguments(parser)) for title, _, parser in parsers}
    counted = Counter(row for rows in by_title.values() for row in rows.items())
    shared = {row for row, count in counted.items() if count >= SHARED}
    entries = [
        "### Shared by several commands\n\n" + argument_table(dict.fromkeys(counted), shared)
    ]
    for title, about, _ in parsers:
        rows = by_title[title].items()
        text = f"{title}\n\n{wrapped(about)}\n"
        if specific := [row for row in rows if row not in shared]:
            text += "\n" + argument_table(specific)
        common = [name.split()[0].strip("`,") for name, words in rows if (name, words) in shared]
        if common:
            text += "\n" + wrapped(f"Shared arguments: `{'`, `'.join(common)}`.") + "\n"
        entries.append(text)
    return "\n".join(entries)


def command_parsers() -> Iterator[tuple[str, str, argparse.ArgumentParser]]:
    """Yield the heading, description and parser of each command and action."""
    for command in COMMANDS:
        kind = load_command(command)
        parser = argparse.ArgumentParser(prog=f"mpidl {command}")
        kind.add_arguments(parser)
        yield f"### mpidl {command}", paragraph(describe_command(kind)), parser
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                helps = {item.dest: item.help or "" for item in action._choices_actions}
                for name, specific in action.choices.items():
                    yield f"#### {parser.prog} {name}", f"{sentence(linked(helps[name]))}", specific


def arguments(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Yield the syntax and the help text of each argument."""
    skipped = argparse._HelpAction, argparse._SubParsersAction
    for action in parser._actions:
        if isinstance(action, skipped) or action.dest == "json":  # which all have
            continue
        flags = {f"command {parser.prog} {flag}" for flag in action.option_strings}
        if flags & declared.options("internal"):
            continue
        shown = ", ".join(f"`{item}`" for item in option_names(parser, action))
        text = parser._get_formatter()._expand_help(action) if action.help else ""
        listed = [item for item in action.choices or () if item and isinstance(item, str)]
        if any(item not in text for item in listed):
            text += f"{text and '; '}one of {', '.join(listed)}"
        yield shown, linked(text)


def argument_table(rows: Iterable[tuple[str, str]], only: Collection[Any] | None = None) -> str:
    lines = ["| argument | meaning |", "| --- | --- |"]
    lines += [f"| {a} | {escape(b)} |" for a, b in rows if only is None or (a, b) in only]
    return "\n".join(lines) + "\n"


def wrapped(text: str) -> str:
    return textwrap.fill(text, 100, break_long_words=False, break_on_hyphens=False)


def sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."


def option_names(parser: argparse.ArgumentParser, action: argparse.Action) -> list[str]:
    """Return the syntax of an argument: "--seed SEED"."""
    name = str(action.metavar or action.dest).upper()
    if not action.option_strings:
        return [name]
    if action.nargs == 0 or isinstance(action, argparse.BooleanOptionalAction):
        return list(action.option_strings)
    value = name if action.choices else parser._get_formatter()._format_args(action, name)
    return [f"{item} {value}" for item in action.option_strings]


def statuses() -> str:
    """Return one row for each exit status."""
    lines = ["| status | meaning |", "| --- | --- |"]
    return (
        "\n".join([*lines, *(f"| {n} | {escape(text)} |" for n, text in STATUSES.items())]) + "\n"
    )


def importers() -> str:
    """Return one row for each format of raw data."""
    lines = ["| format | input | suffixes | options |", "| --- | --- | --- | --- |"]
    for name, importer in IMPORTERS.items():
        suffixes = ", ".join(f"`{suffix}`" for suffix in importer.SUFFIXES)
        specific = ", ".join(f"`--{key.replace('_', '-')}`" for key in importer.Options.keys())
        lines.append(f"| {name} | {importer.INPUT} | {suffixes} | {specific} |".replace("  ", " "))
    return "\n".join(lines) + "\n"


def metrics() -> str:
    """Return one row for each metric."""
    lines = ["| metric | meaning | better |", "| --- | --- | --- |"]
    for name, text in MEANINGS.items():
        better = "higher" if is_larger_better(name) else "lower"
        lines.append(f"| `{name}` | {escape(text)} | {better} |")
    return "\n".join(lines) + "\n"


def records() -> str:
    """Describe the keys of a step record in metrics.jsonl."""
    lines = ["| key | meaning |", "| --- | --- |"]
    of_step = {key: documented(StepRecord)[key] for key in ("epoch", "loss", "lr", "samples")}
    for name, text in {**of_step, **documented(RunTotals)}.items():
        lines.append(f"| `{name}` | {escape(text)} |")
    return "\n".join(lines) + "\n"


def settings() -> str:
    """Return one table for each section of a configuration."""
    sections = {name: kind for name, kind in Config.keys().items() if is_section(kind)}
    return "\n".join(section(name, kind) for name, kind in sections.items())


def serving() -> str:
    """Describe the sections of models.toml."""
    sections = {
        "models.NAME": ModelSettings,
        "server": ServerSettings,
        "security": SecuritySettings,
    }
    return "\n".join(section(name, kind) for name, kind in sections.items())


def cluster() -> str:
    """Describe the sections of cluster.toml."""
    sections = {"cluster": ClusterConfig, "partitions.NAME": Partition}
    return "\n".join(section(name, kind) for name, kind in sections.items())


def section(name: str, kind: type[Section]) -> str:
    if issubclass(kind, Selection):
        return selection(name, kind)
    text = f"### [{name}]\n\n{summary(kind)}\n\n{table(public_rows(name, kind))}"
    if not issubclass(kind, Choice):
        return text
    alike: dict[tuple[Row, ...], list[str]] = {}
    for each in kind.REGISTRY:
        options = tuple(public_rows(name, kind.REGISTRY.options(each)))
        if options:
            alike.setdefault(options, []).append(f'`"{each}"`')
    for options, names in alike.items():
        text += f"\nWith `{kind.KEY}` = {' or '.join(names)}:\n\n{table(options)}"
    return text


def selection(name: str, kind: type[Selection]) -> str:
    """Return one table of the options of everything that can be chosen."""
    entries = (
        row for each in kind.REGISTRY for row in rows(kind.REGISTRY.options(each), f"{each}.")
    )
    return f"### [{name}]\n\n{summary(kind)}\n\n{table(entries)}"


def public_rows(name: str, kind: type[Section]) -> Iterator[Row]:
    """Yield the rows of the section `name`, without its internal settings and values."""
    internal = declared.internal_settings()
    for key, value, text in rows(kind, ""):
        if f"{name}.{key}" in internal:
            continue
        meaning, _, listed = text.partition(" One of ")
        words = re.findall(r'"([^"]*)"', listed)
        public = [word for word in words if f"{name}.{key}={word}" not in internal]
        if public == words:
            yield key, value, text
        elif all(word in meaning for word in public):
            yield key, value, meaning
        else:
            yield key, value, f"{meaning} {choices(public)}"


def rows(kind: type[Section], prefix: str) -> Iterator[Row]:
    """Yield one row for each setting, including nested sections."""
    meanings = documented(kind)
    keys = kind.keys()
    for field in msgspec.structs.fields(kind):
        if field.name not in keys:
            continue
        inner = keys[field.name]
        if not is_section(inner):
            yield f"{prefix}{field.name}", default(field), meaning(meanings[field.name], inner)
            continue
        yield from choice_rows(f"{prefix}{field.name}", inner, meanings[field.name])


def choice_rows(key: str, kind: type[Section], text: str) -> Iterator[Row]:
    """Yield the rows of a nested section, or of a choice and its options."""
    if not issubclass(kind, Choice):
        yield key, "", text
        yield from rows(kind, f"{key}.")
        return
    chosen = next(field for field in msgspec.structs.fields(kind) if field.name == kind.KEY)
    names = [*([kind.NONE] if kind.NONE else []), *kind.REGISTRY]
    yield key, default(chosen), f"{text} {choices(names)}"
    yield from (row for row in rows(kind, f"{key}.") if row[0] != f"{key}.{kind.KEY}")
    alike: dict[Row, list[str]] = {}
    for name in kind.REGISTRY:
        for row in rows(kind.REGISTRY.options(name), f"{key}."):
            alike.setdefault(row, []).append(name)
    for (name, value, words), holders in alike.items():
        yield name, value, f"With {', '.join(holders)}: {words}"


def default(field: Any) -> str:
    if field.required:
        return "required"
    value = field.default if field.default is not msgspec.NODEFAULT else field.default_factory()
    if value is None or value == "":
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, tuple):
        return str(list(value))
    return f"{value:g}" if isinstance(value, float) else str(value)


def meaning(text: str, kind: Any) -> str:
    """Return the description, plus the choices if it does not name them all."""
    listed = re.findall(r"'([^']*)'", describe(kind)) if "one of" in describe(kind) else []
    missing = [name for name in listed if name not in text]
    return f"{text} {choices(listed)}" if missing else text


def choices(names: list[str]) -> str:
    return "One of " + ", ".join(f'"{name}"' for name in names) + "."


def summary(kind: type[Section]) -> str:
    """Return the first paragraph of a docstring."""
    return paragraph(kind.__doc__)


def paragraph(text: str | None) -> str:
    """Return the first paragraph of a text as one line."""
    return linked(" ".join((text or "").strip().split("\n\n")[0].split()))


def linked(text: str) -> str:
    """Replace the paths of manual pages with links."""
    return re.sub(r"docs/((?:[\w-]+/)*[\w-]+)/([\w-]+)\.md(#[\w-]+)?", r"[\2](../\1/\2.md\3)", text)


def table(entries: Iterable[Row]) -> str:
    lines = ["| key | default | meaning |", "| --- | --- | --- |"]
    lines += [f"| `{key}` | {value} | {escape(linked(words))} |" for key, value, words in entries]
    return "\n".join(lines) + "\n"


def variables() -> str:
    lines = ["| variable | default | meaning |", "| --- | --- | --- |"]
    public = [v for v in VARIABLES if f"env {v.name}" in declared.options("options")]
    lines += [f"| `{v.name}` | {v.default or '-'} | {escape(v.meaning)} |" for v in public]
    return "\n".join(lines) + "\n"


def formats() -> str:
    """Return one row for each format, with the versions that releases have written."""
    lines = ["| format | files | versions (first written by) |", "| --- | --- | --- |"]
    for name, item in FORMATS.items():
        versions = ", ".join(f"{number} ({release})" for number, release in item.versions.items())
        lines.append(f"| {name} | {item.files} | {versions} |")
    return "\n".join(lines) + "\n"


TIERS = (  # the layers of the first import contract in pyproject.toml
    "commands",
    "training",
    "inference",
    "runs",
    "data and gradients",
    "models",
    "ranks and devices",
    "foundations",
)


def packages() -> str:
    """Return the table of the top-level packages and modules, by tier."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    layers = project["tool"]["importlinter"]["contracts"][0]["layers"]
    lines = ["| tier | package | what belongs there |", "| --- | --- | --- |"]
    for tier, layer in zip(TIERS, layers, strict=True):
        names = [name for name in layer.split(" : ") if name != "__main__"]
        for title, name in zip_longest([f"**{tier}** "], names, fillvalue=""):
            source = ROOT / "mpidl" / f"{name}.py"
            if not source.exists():
                source = ROOT / "mpidl" / name / "__init__.py"
            purpose = (ast.get_docstring(ast.parse(source.read_text())) or "").splitlines()[0]
            lines.append(f"| {title}| `{name}` | {purpose} |")
    return "\n".join(lines) + "\n"


def escape(text: str) -> str:
    return text.replace("|", r"\|")


if __name__ == "__main__":
    main()
