"""Generates the pages of the API reference from signatures and docstrings.

tests/interface/public.toml declares the names and members. scripts/document.py writes the pages.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import textwrap
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from mpidl.sync import STRATEGIES
from tests.interface.declared import HAS_TORCH, members_of, needs_torch, table

ROOT = Path(__file__).parent.parent
FOLDER = ROOT / "docs" / "reference" / "api"
# File name -> title and packages. The last page also takes all packages that are not listed.
PAGES = {
    "core": ("The core", ("", "data", "collectives", "fleet", "errors")),
    "nn": ("Layers, losses and models", ("nn", "models", "testing")),
    "optim": ("Optimizers", ("optim",)),
    "training": ("Training and prediction", ("", "config", "step", "storage", "generation")),
    "torch": ("PyTorch loops", ("torch", "torch.elastic")),
    "distributed": ("Collectives with the names of other libraries", ("distributed",)),
    "extending": ("Strategies, tasks and backends", ("sync", "compression", "task", "backend")),
}
# The names that come first, in the order of a program. Those of `mpidl` itself are its core.
FIRST = {
    "mpidl": "init Context create_ops Normalization save_model load_model TrainedModel",
    "mpidl.data": "ShardWriter FieldPart Reader LaneSampler Loader Batch",
    "mpidl.collectives": "all_reduce broadcast",
    "mpidl.fleet": "init distributed_optimizer DistributedOptimizer",
    "mpidl.nn": "Model Layer Loss",
    "mpidl.optim": "Optimizer",
}
# Classes that another page describes. Their entries have only a summary and a link to that page.
DESCRIBED_IN = {
    "ParallelConfig": "settings.md#parallel",
    "Field": "dataset-format.md#a-field",
    "Manifest": "dataset-format.md#the-manifest",
    **{kind.__name__: "strategies.md#how-each-strategy-works" for kind in STRATEGIES.values()},
}
HEADER = "<!-- Generated from docstrings by scripts/document.py -->\n<!-- fmt:off -->"
# `fit` and `fleet.init` accept this argument and ignore it, so no program should pass it.
SECTION = re.compile(r"(Args|Attributes|Raises|Returns|Yields|Examples?|Notes?):")
LISTS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}


@cache
def public_names(with_torch: bool = HAS_TORCH) -> dict[str, list[str]]:
    """Return the public names of each package; mpidl.torch only if `with_torch` is set."""
    return {
        package: sorted(names, key=sort_key)
        for package, names in sorted(table("documented").items())
        if with_torch or not needs_torch(package)
    }


def sort_key(name: str) -> tuple[str, str]:
    return name.lower(), name


def load(package: str, name: str = "") -> Any:
    module = importlib.import_module(package)
    return getattr(module, name) if name else module


def packages_of(page: str) -> list[str]:
    assigned = {key: [f"mpidl.{p}".rstrip(".") for p in value[1]] for key, value in PAGES.items()}
    packages = assigned[page]
    if page == list(PAGES)[-1]:
        packages += sorted(set(table("documented")).difference(*assigned.values()))
    return packages


def names_on(page: str, package: str) -> list[str]:
    first = FIRST.get(package, "").split()
    others = sorted(set(table("documented")[package]) - set(first), key=sort_key)
    if package != "mpidl":
        return first + others
    return first if page == "core" else others


def index() -> str:
    """Return the table of pages."""
    lines = ["| page | packages |", "| --- | --- |"]
    for page, (title, _) in PAGES.items():
        lines.append(f"| [{title}](api/{page}.md) | {quote(packages_of(page))} |")
    return "\n".join(lines) + "\n"


def quote(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def pages() -> dict[Path, str]:
    """Return the text of each page. An object with several names is described under the first."""
    links: dict[int, str] = {}
    result = {}
    for page, (title, _) in PAGES.items():
        if page == "torch" and not HAS_TORCH:
            continue
        blocks = [f"# {title}", HEADER]
        for package in packages_of(page):
            blocks.append(f"## `{package}`")
            if package != "mpidl":  # which the overview describes
                # The list of owners is for developers, and names private modules.
                blocks += markdown(load(package).__doc__.partition("\nConcepts and the modules")[0])
            for name in names_on(page, package):
                value, full = load(package, name), f"{package}.{name}"
                blocks.append(f"### `{full}`")
                if id(value) in links:
                    blocks.append(wrap(f"Same as {links[id(value)]}."))
                    continue
                blocks += entry(package, name, value)
                if is_definition(value) and page != "torch":  # other pages must not need PyTorch
                    links[id(value)] = f"[`{full}`]({page}.md#{full.replace('.', '').lower()})"
            for name in table("paddle").get(package, ()):
                blocks.append(f"### `{package}.{name}`")
                blocks.append(f"Replaces [Paddle's](../paddle.md) `{name}`.")
        result[FOLDER / f"{page}.md"] = "\n\n".join(blocks) + "\n"
    return result


def is_definition(value: Any) -> bool:
    """Return whether a value is a class or function of mpidl, and not a constant or type alias."""
    is_callable = inspect.isclass(value) or inspect.isroutine(value)
    return is_callable and str(value.__module__).startswith("mpidl")


def entry(package: str, name: str, value: Any) -> Iterator[str]:
    if inspect.ismodule(value):
        yield wrap(f"The module `{value.__name__}`. {inspect.getdoc(value)}".split("\n\n")[0])
    elif isinstance(value, Mapping):
        keys = ", ".join(f"`{getattr(key, '__name__', key)}`" for key in value)
        yield wrap(f"A registry with the entries {keys}.")
    elif not is_definition(value):
        yield code(assignment(package, name) or f"{name} = {literal(value)}")
    elif inspect.isclass(value):
        yield code(signature(f"class {name}", value, returns=False))
        if name in DESCRIBED_IN:
            yield from summary(value, DESCRIBED_IN[name])
        else:
            yield from markdown(value.__doc__, members_of(value))
        if required := sorted(getattr(value, "__abstractmethods__", ())):
            yield wrap(f"**A subclass must write:** {quote(required)}.")
        if bases := [base.__name__ for base in value.__bases__ if is_definition(base)]:
            yield wrap(f"Subclass of `{'`, `'.join(bases)}`.")
        yield from members(name, value)
    else:
        yield code(signature(name, value))
        yield from markdown(value.__doc__)


def summary(cls: type[Any], page: str) -> Iterator[str]:
    """Yield the first paragraph of a class's docstring, a link, and its attributes' names."""
    first, _, rest = inspect.cleandoc(cls.__doc__ or "").partition("\n\n")
    yield wrap(f"{first} See [the reference](../{page}).")
    documented = re.findall(r"(?m)^    (\w+):", rest.partition("Attributes:")[2])
    if names := [name for name in documented if name in members_of(cls)]:
        yield wrap(f"**Attributes:** {quote(names)}.")


def members(owner: str, cls: type[Any]) -> Iterator[str]:
    """Describe the declared methods and properties that a class adds to its public bases.

    Those with a docstring of one paragraph form a list, and the others follow under headings.
    """
    items: list[str] = []
    sections: list[str] = []
    public = {name for names in public_names().values() for name in names}
    bases = [base for base in cls.__mro__[1:] if base.__name__ in public or not is_definition(base)]
    declared = members_of(cls)
    seen = {name for base in bases for name in dir(base)}
    for base in cls.__mro__:
        for name, member in vars(base).items():
            if name in seen or name not in declared:
                continue
            seen.add(name)
            getter = getattr(member, "fget", None) or getattr(member, "func", None)
            function = getter or getattr(member, "__func__", member)
            if (inspect.isfunction(function) or name == "Options") and function.__doc__:
                call = name if getter else signature(name, function, returns=name != "Options")
                blocks = list(markdown(function.__doc__))
                if len(blocks) == 1:
                    items.append(list_item(f"{owner}.{call}", blocks[0]))
                    continue
                sections.append(f"#### `{owner}.{name}`")
                if not getter:
                    sections.append(code(call))
                sections += blocks
    if items:
        yield "**Members:**"
        yield "\n".join(items)
    yield from sections


def list_item(call: str, text: str) -> str:
    """Return a member as an item of a list. Its signature breaks only after a comma."""
    unbroken = re.sub(r"(?<!,) ", "\0", " ".join(call.split()))
    return wrap(f"* `{unbroken}`: {text}", "  ").replace("\0", " ")


def assignment(package: str, name: str) -> str:
    """Return the source of a constant or type alias with its comments, following imports."""
    lines = inspect.getsource(load(package)).splitlines()
    for node in ast.parse("\n".join(lines)).body:
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("mpidl"):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return assignment(str(node.module), alias.name) if not alias.asname else ""
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            start = node.lineno - 1
            if name in re.findall(r"\w+", re.split("[:=]", lines[start])[0]):
                while lines[start - 1].startswith("#"):
                    start -= 1
                return "\n".join(lines[start : node.end_lineno])
    return ""


class Verbatim(str):
    """A string that `inspect` prints without quotes."""

    def __repr__(self) -> str:
        return str(self)


def signature(name: str, function: Any, returns: bool = True) -> str:
    """Return a signature with the annotations of the source, wrapped to 100 columns."""
    try:
        original = inspect.signature(function)
    except (TypeError, ValueError):
        return name
    empty = inspect.Parameter.empty
    parameters = [
        parameter.replace(
            annotation=Verbatim(parameter.annotation)
            if isinstance(parameter.annotation, str)
            else empty,
            default=empty if parameter.default is empty else Verbatim(literal(parameter.default)),
        )
        for parameter in original.parameters.values()
        if parameter.name not in ("self", "cls") and not parameter.name.startswith("_")
    ]
    result = original.return_annotation
    arrow = f" -> {result}".replace(" ", "\0") if returns and isinstance(result, str) else ""
    text = f"{name}{inspect.Signature(parameters)} {arrow[1:]}"
    for parameter in parameters:  # lines break between parameters only
        text = text.replace(str(parameter), str(parameter).replace(" ", "\0"))
    return wrap(text, "    ").replace("\0", " ")


def literal(value: Any) -> str:
    """Return a default value as source code, or "..." if it has no short, stable form."""
    if inspect.isclass(value) or inspect.isroutine(value):
        return str(value.__name__)
    text = repr(value)
    is_plain = isinstance(value, str | int | float | tuple | None)
    return text if is_plain and "<" not in text and len(text) <= 40 else "..."


def markdown(docstring: str | None, attributes: Collection[str] | None = None) -> Iterator[str]:
    """Convert a Google-style docstring to blocks of Markdown, with only `attributes` if given."""
    text = inspect.cleandoc(docstring or "")
    text = re.sub(r"(?<!`)docs/([\w/-]+)\.md(#[\w-]+)?", r"[\1](../../\1.md\2)", text)
    section = ""
    for block in filter(None, re.split(r"\n\n+", text)):
        head, _, rest = block.partition("\n")
        label = ""
        if match := SECTION.fullmatch(head):
            section, block = match[1], rest
            label = f"**{LISTS.get(section, section)}:**"
        elif not block.startswith(" "):
            section = ""
        body = textwrap.dedent(block)
        if section in ("Returns", "Yields", "Note", "Notes"):
            yield wrap(f"{label} {body}")
            continue
        if section == "Attributes" and attributes is not None:
            rows = re.split(r"\n\b", body)
            body = "\n".join(row for row in rows if row.partition(":")[0] in attributes)
            if not body:
                continue
        if label:
            yield label
        if ">>>" in body:
            yield code(body, "pycon")
        elif section in LISTS:
            yield "\n".join(section_item(item) for item in re.split(r"\n\b|\n(?=\*)", body))
        elif block.startswith(" "):
            yield code(body, "text")
        else:
            yield block if re.search(r"^([|*-]|\d\.) ", block, re.MULTILINE) else wrap(block)


def section_item(entry: str, indent: str = "") -> str:
    """Convert "name: text" to a list item. Further keyword arguments become a nested list."""
    keywords: list[str] = []
    if entry.partition("\n")[0].endswith(": Further keyword arguments."):
        entry, *keywords = re.split(r"\n +(?=[\w., ]+: [A-Z\"])", entry)
    text = re.sub(r"^([\w*., ]+):", r"`\1`:", entry)
    item = textwrap.indent(wrap(f"* {text}", "  ", 100 - len(indent)), indent)
    return "\n".join([item, *(section_item(keyword, "    ") for keyword in keywords)])


def code(text: str, language: str = "py") -> str:
    return f"```{language}\n{text}\n```"


def wrap(text: str, indent: str = "", width: int = 100) -> str:
    words = " ".join(text.split())
    return textwrap.fill(
        words, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
