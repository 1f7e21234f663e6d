"""Reads the settings stored in a checkpoint, which are untrusted input."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from mpidl.base.usercode.allowed import distrust, offer_copies
from mpidl.base.usercode.code import CAUSAL_LM, is_code
from mpidl.checkpoint.file.format import Meta
from mpidl.comm.context import Context
from mpidl.config.inputs import locate_inputs, run_directory
from mpidl.config.load import Config, build_config
from mpidl.errors import CheckpointError, MpidlError


def stored_settings(meta: Meta, checkpoint: Path) -> dict[str, Any]:
    """Return the settings stored in a checkpoint, with paths updated if the run was moved.

    Code that the tree names runs only with the user's consent, see `mpidl.base.usercode.allowed`.
    """
    run = run_directory(checkpoint)
    offer_copies(run / "code")
    trained_on = meta.origins[-1].data if meta.origins else None
    return locate_inputs(distrust(meta.config), run, trained_on)


def read_stored_config(meta: Meta, checkpoint: Path) -> Config:
    """Build the configuration of a checkpoint from `stored_settings`.

    Raises:
        ConfigError: The settings are invalid, or name code that the user has not allowed.
    """
    return build_config(stored_settings(meta, checkpoint), str(checkpoint))


def reject_hand_built(meta: Meta, checkpoint: Path) -> None:
    """Reject a checkpoint whose settings do not describe its model."""
    if meta.is_hand_built:
        raise CheckpointError(
            "this model was built from layers in a program, so a run cannot train with it",
            file=checkpoint,
            remedy="use mpidl.load_model(FILE).model in your own loop",
        )


def compare_model_files(config: Config, meta: Meta, context: Context) -> None:
    """Raise ConfigError on rank 0 if the new model has read files that changed since `meta`."""
    if context.is_root and meta.opened_files and is_code(config.model.name):
        config.model.chosen.compare_files(meta.opened_files)


def was_trained_with_template(meta: Meta, config: Config) -> bool:
    """Return what a checkpoint records, or else what its settings and their code imply."""
    if meta.uses_chat_template is not None:
        return meta.uses_chat_template
    if config.model.name == CAUSAL_LM:
        return set(meta.config["model"].get("fields") or ()) != {"text"}
    codes = [*filter(None, [config.model.found()])]
    with suppress(MpidlError):  # inference does not need the code of the datasets
        codes = config.list_code()
    sources = [code.content for code in codes]
    sources += [file.content for code in codes for file in code.imports]
    return any(b"apply_chat_template" in text or b"mpidl.finetune" in text for text in sources)
