"""What commands owe to the site: rights that its policy grants, and records in its audit log.

Each command declares its `DUTY`; docs/how-to/security/policy.md has the table. Training asks and
records by itself (`mpidl.train`), for scripts that train without a command, and so does a server
for each model that it loads.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from mpidl.cli.command import NOTHING, Command, Duty, JsonObject
from mpidl.comm import launcher
from mpidl.environment import SECURITY
from mpidl.errors import ConfigError, MpidlError, SecurityError

if TYPE_CHECKING:
    from mpidl.comm.context import Context


MOST = 64  # values that a record names


def perform(name: str, command: Command) -> JsonObject | None:
    """Run a command, if the policy grants it, and record it. Collective, as the command is.

    Args:
        name: Its name, such as "train" or "keys issue".
        command: With its options; it finds `audit` in itself.

    Returns:
        What the command returns.

    Raises:
        MpidlError: The policy does not grant it, or the log cannot be written; or of the command.
    """
    duty = command.DUTY
    if not (duty.ranks or SECURITY.value or hasattr(command, "plaintext")):
        return command.run()  # starts faster without the storage interface
    from mpidl.storage import Operation

    seal_for, plaintext = getattr(command, "seal_for", ()), getattr(command, "plaintext", False)
    if seal_for and plaintext:
        what = "cannot be combined with --seal-for"
        raise ConfigError(what, option="--plaintext", remedy="remove one of the two", agreed=True)
    with Operation(seal_for=seal_for, plaintext=plaintext, managed=duty != NOTHING):
        return _perform(name, command)


def _perform(name: str, command: Command) -> JsonObject | None:
    duty = command.DUTY
    if duty == NOTHING or not (duty.ranks or SECURITY.value):
        return command.run()
    from mpidl.storage.journal import AuditedCommand, audited

    name, _, action = name.partition(" ")
    action = action or getattr(command, "action", "")
    about = ", ".join(_given(command, duty.about or ())[:MOST])
    context = _start(name, about) if duty.ranks else None
    details: dict[str, Any] = {one: _texts(getattr(command, one))[:MOST] for one in duty.data}
    details |= {"action": action} if action else {}
    block: AbstractContextManager[AuditedCommand] = nullcontext(AuditedCommand())
    if duty.about is not None:
        block = audited(name, context, about, **details)
    with block as task:
        vars(command)["audit"] = task
        if context is None:
            _ask(duty, command)
        elif duty.right or duty.model or duty.data:
            context.on_root(lambda: _ask(duty, command), "asking the policy")
        result = command.run()
        if duty.writes:
            task.add_written(f"{name}.written", getattr(command, duty.writes))
        if duty.tells and result is not None:
            known: dict[str, Any] = {
                one: _texts(result[one])[:MOST] for one in duty.tells if result.get(one)
            }
            task.add(f"{name}.result", **known)
    return result


def _start(command: str, about: str) -> Context:
    """The ranks. Where one is refused by the others, there is a record of that as well."""
    from mpidl.comm.context import init
    from mpidl.storage.journal import audited

    try:
        return init()
    except SecurityError as error:
        if launcher.rank() == 0:
            with suppress(MpidlError), audited(command, None, about):
                raise error
        raise


def _given(command: Command, names: tuple[str, ...]) -> list[str]:
    """Values of the options that are given, one after the other."""
    return [text for name in names for text in _texts(getattr(command, name))]


def _texts(value: Any) -> list[str]:
    """A value, or those in it, as a record has them."""
    if isinstance(value, dict):
        value = [f"{name}: {one}" for name, one in value.items()]
    elif not isinstance(value, (list, tuple)):
        value = [value] if value else []
    return [str(one) for one in value]


def _ask(duty: Duty, command: Command) -> None:
    """Refuse what the policy does not grant. For rank 0."""
    from mpidl.storage import current_operation

    gate = current_operation().access
    if not gate.asks:
        return
    from mpidl.checkpoint import find
    from mpidl.data.custom.names import names_dataset

    needed = not duty.given or bool(_given(command, duty.given))
    if duty.right and needed and not (duty.absent and getattr(command, duty.absent)):
        gate.require(duty.right)
    if duty.model:
        gate.require_model(find(getattr(command, duty.model)))
    for path in _given(command, duty.data):
        # The files that a custom dataset opens are unknown, so its source file stands for them
        gate.require_data(path.rpartition(":")[0] if names_dataset(path) else path)
