"""Enforces the site's access policy for commands and writes their audit records.

Each command declares what it requires in `ACCESS`. Training and serving also check permissions and
write records themselves, because scripts can use them without a command.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from mpidl.base.environment import SECURITY
from mpidl.cli.command import NOTHING, Command, Duty, JsonObject
from mpidl.comm import launcher
from mpidl.errors import ConfigError, MpidlError, SecurityError

if TYPE_CHECKING:
    from mpidl.comm.context import Context


READ_SETTINGS = ("train", "check", "compare", "reproduce")  # their settings may name a certificate
MAX_VALUES = 64  # maximum number of values in a field of a record


def perform(name: str, command: Command) -> JsonObject | None:
    """Check permissions, run a command, and write its audit record. Collective for MPI commands.

    Args:
        name: The command's name, such as "train" or "keys issue".
        command: The command with its options.

    Raises:
        MpidlError: The policy denies it, the audit log cannot be written, or the command fails.
    """
    command = _with_expanded_patterns(command)
    duty = command.ACCESS
    if not (duty.ranks or SECURITY.value or hasattr(command, "plaintext")):
        return command.run()  # starts faster without the storage interface
    from mpidl.storage import Operation

    seal_for, plaintext = getattr(command, "seal_for", ()), getattr(command, "plaintext", False)
    if seal_for and plaintext:
        what = "cannot be combined with --seal-for"
        raise ConfigError(what, option="--plaintext", remedy="remove one of the two", agreed=True)
    with Operation(seal_for=seal_for, plaintext=plaintext, managed=duty != NOTHING):
        return _perform(name, command)


def _with_expanded_patterns(command: Command) -> Command:
    """Return the command with the quoted patterns among its lists of input files expanded."""
    for field in command.ACCESS.data:
        paths = getattr(command, field)
        if isinstance(paths, tuple) and any({*"*?["} & {*str(path)} for path in paths):
            from mpidl.importers.common.file_order import expand_patterns

            if (expanded := expand_patterns(paths)) != paths:
                command = replace(command, **{field: expanded})
    return command


def _perform(name: str, command: Command) -> JsonObject | None:
    duty = command.ACCESS
    if duty == NOTHING or not (duty.ranks or SECURITY.value):
        return command.run()
    from mpidl.storage.journal import AuditedCommand, audited

    name, _, action = name.partition(" ")
    action = action or getattr(command, "action", "")
    about = ", ".join(_option_values(command, duty.about or ())[:MAX_VALUES])
    context = _start(name, about) if duty.ranks else None
    details: dict[str, Any] = {
        field: _to_strings(getattr(command, field))[:MAX_VALUES] for field in duty.data
    }
    details |= {"action": action} if action else {}
    block: AbstractContextManager[AuditedCommand] = nullcontext(AuditedCommand())
    if duty.about is not None:
        block = audited(name, context, about, getattr(command, "audit_signer", ""), **details)
    with block as task:
        vars(command)["audit"] = task
        if context is None:
            _check_permissions(duty, command)
        elif duty.right or duty.model or duty.data:
            context.on_root(lambda: _check_permissions(duty, command), "asking the policy")
        result = command.run()
        if duty.writes:
            task.add_written(f"{name}.written", getattr(command, duty.writes))
        if duty.tells and result is not None:
            recorded: dict[str, Any] = {
                field: _to_strings(result[field])[:MAX_VALUES]
                for field in duty.tells
                if result.get(field)
            }
            task.add(f"{name}.result", **recorded)
    return result


def _start(command: str, about: str) -> Context:
    """Initialize the ranks, and write an audit record if their authentication fails."""
    from mpidl.comm.context import init
    from mpidl.comm.nodes.encryption import check_may_send
    from mpidl.storage.journal import audited

    try:
        context = init()
        if command not in READ_SETTINGS:
            check_may_send()
        return context
    except SecurityError as error:
        if launcher.rank() == 0:
            with suppress(MpidlError), audited(command, None, about):
                raise error
        raise


def _option_values(command: Command, names: tuple[str, ...]) -> list[str]:
    """Return the values of the named options as a flat list of strings."""
    return [text for name in names for text in _to_strings(getattr(command, name))]


def _to_strings(value: Any) -> list[str]:
    """Convert a scalar, sequence or dict to a list of strings for an audit record."""
    if isinstance(value, dict):
        value = [f"{name}: {item}" for name, item in value.items()]
    elif not isinstance(value, (list, tuple)):
        value = [value] if value else []
    return [str(item) for item in value]


def _check_permissions(duty: Duty, command: Command) -> None:
    """Raise if the policy denies a permission that the command requires. Runs on rank 0."""
    from mpidl.storage import current_operation

    access = current_operation().access
    if not access.asks:
        return
    from mpidl.data.custom.names import names_dataset
    from mpidl.inference.source import ModelOptions, locate_model

    needed = not duty.given or bool(_option_values(command, duty.given))
    if duty.right and needed and not (duty.absent and getattr(command, duty.absent)):
        access.require(duty.right)
    if duty.model:
        options = getattr(command, "model", None)
        options = options if isinstance(options, ModelOptions) else None
        access.require_model(locate_model(getattr(command, duty.model), options).path)
    # The files that a custom dataset opens are unknown, so its source file stands for them
    named = _option_values(command, duty.data)
    paths = [path.rpartition(":")[0] if names_dataset(path) else path for path in named]
    for path in sorted(paths, key=os.path.isdir):  # a folder would cover the files in it
        access.require_data(path)
    for path in paths:
        access.allow_own(Path(path))
