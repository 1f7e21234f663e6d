"""Converts the results of a module's test passes to a checkpoint's record, and back."""

from __future__ import annotations

from dataclasses import replace

from msgspec import UNSET

from mpidl.adapter.tensors import DTYPES, Arguments
from mpidl.adapter.tracking.effects import Effects
from mpidl.adapter.trial import ModuleTrial, PassSettings, TrialInput
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.errors import CheckpointError


def record_trial(trial: ModuleTrial, outputs: int, *, is_converted: bool) -> ModuleCall:
    """Return the part of a trial that inference needs; see `ModuleCall` for the arguments."""
    return ModuleCall(
        shape=tuple(map(int, trial.input.shape)),
        dtype=trial.input.dtype,  # type: ignore[arg-type]
        field_dtypes=dict(trial.input.arguments.dtypes),
        adds_channel=trial.input.arguments.adds_channel,
        precision=trial.input.settings.precision,
        is_converted=is_converted,
        outputs=int(outputs),
        output=trial.output,
        needs_autograd=trial.needs_autograd,
        has_batch_statistics=trial.has_batch_statistics,
        harmless=tuple(sorted(trial.effects.harmless)),
        resized=tuple(sorted(trial.effects.resized)),
        has_changes=trial.effects.has_changes,
        flops=trial.flops,
        kept=trial.kept,
        created=trial.created,
        is_contiguous=trial.input.arguments.is_contiguous or UNSET,
    )


def recall_trial(call: ModuleCall, arguments: Arguments, settings: PassSettings) -> ModuleTrial:
    """Return the trial that a checkpoint has recorded.

    Raises:
        CheckpointError: The record has an unknown dtype.
    """
    if unknown := set(call.field_dtypes.values()).difference(*DTYPES.values()):
        what = f"the checkpoint gives an input of its module the unknown dtype {min(unknown)!r}"
        raise CheckpointError(what, remedy="use the release of mpidl that has written it")
    arguments = replace(
        arguments,
        dtypes=call.field_dtypes,
        adds_channel=call.adds_channel,
        is_contiguous=call.is_contiguous is True,
    )
    effects = Effects(
        harmless=frozenset(call.harmless),
        resized=frozenset(call.resized),
        has_changes=call.has_changes,
    )
    return ModuleTrial(
        input=TrialInput(call.shape, arguments, call.dtype, settings),
        output=call.output,
        unused=(),
        has_batch_statistics=call.has_batch_statistics,
        needs_autograd=call.needs_autograd,
        draws_in_backward=False,
        kept=call.kept,
        flops=call.flops,
        effects=effects,
        evaluation_error=None,
        created=call.created,
    )
