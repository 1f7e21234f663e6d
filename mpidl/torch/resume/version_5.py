"""Restores the script's variables from a loop state of version 5.

That version has one entry for each changed value, holds modules and optimizers as `state_dict`s,
and refers to initial objects by dotted names. The walk then finds the restored values changed, so
the next commit has them in the current form.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

from mpidl.adapter.snapshot import codec
from mpidl.adapter.snapshot.inplace import restore_into
from mpidl.adapter.snapshot.known import KnownCode
from mpidl.base.accelerator.gpus import current_gpu
from mpidl.base.usercode.inspection import ObjectView, is_a, is_function_or_class
from mpidl.torch.resume.contents import LoopContents
from mpidl.torch.resume.scope import SavedVariables, Scope, explain_restore, is_named, is_scalar
from mpidl.torch.resume.sharded import replace_items

_WEIGHT = "tensor of a module"


def restore_version_5(
    scopes: list[Scope], prefix: str, saved: SavedVariables, *, only_early: bool
) -> None:
    """Apply the changes of the first scope, which may refer to the objects of the others."""
    scope = scopes[0]
    entries = {name.removeprefix(f"{prefix} "): it for name, it in saved.entries.items()}
    known = KnownCode(_list_code(scopes))

    def find(name: str) -> Any:
        names = name, name.replace("<", "", 1).replace(">", "", 1)
        return [it for each in scopes for n in names for *_, it in each.walk.look_up(n)][:1][0]

    def insert_weight(item: Any, _: str) -> Any:
        if type(item) is not dict or _WEIGHT not in item:
            return item
        return find(item[_WEIGHT]).detach() if item["is_view"] else find(item[_WEIGHT])

    assignments = []  # they come last, because the names are those of the initial objects
    for path, change in codec.decode_parts(saved.entries[prefix], prefix).items():
        name, action, key = ".".join(map(str, path)), change["action"], path[-1]
        if is_named(path, scope.ignored) or (only_early and not change["is_large"]):
            continue
        holder = scope.view()
        for step in path[:-1]:
            holder = ObjectView(holder.get(step))
        if len(path) > 1 and holder.owner is None:  # the script no longer has this object
            continue
        record = scope.walk.records.get(id(holder.get(key)))
        is_resized = record is not None and record.length != change["length"]
        if is_resized and not saved.same_ranks and action in ("update", "assign"):
            saved.unfit.append(name)
            continue
        with explain_restore(path):
            value = find(change["source"]) if change["source"] else holder.get(key)
            if action in ("load", "copy") and value is not None:
                value = copy.deepcopy(value) if action == "copy" else value
                contents = LoopContents({name: value}, ignored=scope.ignored)
                contents.restore(entries, {}, saved.shards, same_ranks=saved.same_ranks)
                contents.close()
                _set_modes(value, change["modes"])
            elif action in ("update", "assign"):
                tree = codec.decode_parts(entries[name], name, known, current_gpu())
                tree = replace_items(saved.shards.insert(tree), "", insert_weight)
                value = restore_into(value, tree) if action == "update" else tree
        # The start of an epoch may just have computed a new number, such as the time.
        is_fresh = len(path) == 1 and key in holder and key not in (scope.walk.root.fields or ())
        if action == "delete":
            holder.remove(key)
        elif action != "load" and not (is_fresh and is_scalar(value)):
            assignments.append((holder, key, value))
    for holder, key, value in assignments:
        holder.assign(key, value)


def _list_code(scopes: Iterable[Scope]) -> list[Any]:
    """Return the classes of the initial objects, and the factories of their defaultdicts."""
    records = [record for scope in scopes for record in scope.walk.records.values()]
    factories = [(record.fields or {}).get("default_factory") for record in records]
    classes = [record.value for record in records if is_a(record.value, type)]
    return list(filter(is_function_or_class, [*factories, *classes]))


def _set_modes(module: Any, modes: list[bool]) -> None:
    flags = iter(modes)
    for part in module.modules() if modes else ():
        part.training = next(flags)
    for tensor in module.parameters() if modes else ():
        tensor.requires_grad = next(flags)
