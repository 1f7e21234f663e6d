"""The state of a rank that the checkpoints of Lightning and transformers omit."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import torch

from mpidl.adapter.snapshot.hidden import HiddenState
from mpidl.base.accelerator.checksums import dense_tensor
from mpidl.base.messages import list_names
from mpidl.base.usercode import generators
from mpidl.errors import ConfigError
from mpidl.launch.verify.fingerprints import PendingDigest
from mpidl.torch.batches.resumable import resumable
from mpidl.torch.resume import sources
from mpidl.torch.resume.contents import require_saved
from mpidl.torch.resume.edits import require_no_undone_edit


class LocalState:
    """Saves this rank's random generators, and its module's buffers, attributes and modes.

    Args:
        ignored: Names of attributes that belong to the library.
        exempt: Dotted names of attributes that may change although they cannot be saved.
    """

    def __init__(
        self,
        module: Any,
        warn: Callable[[str], None],
        exempt: Collection[str],
        ignored: Collection[str] = (),
    ):
        self._exempt = [exempt] if isinstance(exempt, str) else exempt
        self._module, self._warn = module, warn
        self._hidden = HiddenState(module, "model", ignored)

    def require_savable(self) -> None:
        """Raise CheckpointError if training has changed an attribute that cannot be saved."""
        require_saved(self._hidden.capture()[1], self._exempt, "the callback")

    def capture(self) -> dict[str, Any]:
        """Return the current state."""
        hidden, _ = self._hidden.capture()
        return {
            "generators": generators.capture(generators.global_generators()),
            "hidden": hidden,
            "buffers": dict(self._module.named_buffers()),
            "modes": {name: part.training for name, part in self._module.named_modules()},
        }

    def restore(self, saved: dict[str, Any], *, is_edited: bool) -> None:
        """Apply the result of `capture`, after the library has loaded the weights.

        Args:
            is_edited: Whether the script has other code or arguments than the one that has saved.
        """
        differences = self._hidden.restore(saved["hidden"], same_ranks=True, settings=self._exempt)
        if is_edited:
            require_no_undone_edit(dict(differences.restored), "the callback")
        if differences.restored:
            self._warn(f"restored {list_names(differences.restored)} from the checkpoint")
        with torch.no_grad():
            for name, buffer in self._module.named_buffers():
                buffer.copy_(saved["buffers"].get(name, buffer))
        for name, part in self._module.named_modules():
            part.training = saved["modes"].get(name, part.training)
        sources.load(generators.global_generators(), saved["generators"])


def _trainable(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    local = {name: dense_tensor(p) for name, p in module.named_parameters() if p.requires_grad}
    return {name: tensor for name, tensor in local.items() if tensor is not None}


def digest_parameters(module: torch.nn.Module) -> dict[str, str]:
    """Return a digest of this rank's part of each trainable parameter."""
    return {name: PendingDigest([tensor]).read() for name, tensor in _trainable(module).items()}


class LoadedWeights:
    """A host copy of the weights that a library has just loaded.

    Hooks that run at the start of training may replace them, for example by their moving average,
    and rely on the start of an epoch to undo that. A restart in mid-epoch skips the latter hook.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._copies = {name: t.to("cpu", copy=True) for name, t in _trainable(module).items()}

    def put_back(self, digests: dict[str, str] | None) -> None:
        """Restore each copy that matches the checkpoint's result of `digest_parameters`.

        Args:
            digests: None if the checkpoint has none. The weights then stay as the hooks left them.
        """
        for name, tensor in _trainable(self._module).items():
            if digests and name in self._copies and self._copies[name].shape == tensor.shape:
                copy = self._copies.pop(name).to(tensor)
                if PendingDigest([copy]).read() == digests.get(name):
                    tensor.copy_(copy)


def try_resumable(loader: Any, warn: Callable[[str], None]) -> Any:
    """Return a resumable copy of a training loader, or else the loader itself with a warning."""
    try:
        return resumable(loader)
    except ConfigError as error:
        warn(
            f"{error.what}. A restart will read the epoch again up to the checkpoint, which gives "
            "the same batches only if they do not depend on the global random generators"
        )
        return loader


def isolate_worker_seeds(loader: Any) -> None:
    """Keep a validation loader with persistent workers from using the global generator.

    Such a loader draws a seed only in its first epoch, and would draw another after a restart.
    """
    if getattr(loader, "persistent_workers", False) and loader.generator is None:
        loader.generator = torch.Generator().manual_seed(torch.initial_seed())
