"""PEFT adapters: a folder that `PeftModel.from_pretrained` loads."""

from __future__ import annotations

import shutil
import sys
from typing import Any

from mpidl.errors import ConfigError, SecurityError
from mpidl.files import partial_path, publish
from mpidl.inference.export.formats import AUTO, EXPORTERS, Exporter
from mpidl.inference.predict import Predictor
from mpidl.log import logger
from mpidl.models.weights.module import find_submodule
from mpidl.storage import choose_protection
from mpidl.usercode.python_state import list_names

CONFIG = "adapter_config.json"


class PeftAdapter(Exporter):
    """The adapter weights and configuration of the `PeftModel` in a module."""

    def check(self) -> None:
        if not self.path.exists():
            super().check()
        elif not self.path.is_dir() or (any(self.path.iterdir()) and not self._has_adapter()):
            what = "exists, and is not the folder of an adapter"
            remedy = f"choose a new folder, or a file name that ends in {' or '.join(EXPORTERS)}"
            raise ConfigError(what, file=self.path, remedy=remedy)
        options = {
            "--input-dtype": self.input_dtype != AUTO,
            "--names": self.names != AUTO,
            "--samples": self.samples is not None,
        }
        for option in (name for name, is_given in options.items() if is_given):
            raise ConfigError(
                f"{option} does not apply to an adapter",
                option=option,
                remedy=f"omit it, or choose a name that ends in {' or '.join(EXPORTERS)}",
            )

    def _has_adapter(self) -> bool:
        return (self.path / CONFIG).is_file() or any(self.path.glob(f"*/{CONFIG}"))

    def write(self, predictor: Predictor) -> str:
        peft = sys.modules.get("peft")
        kind = peft.PeftModel if peft else ()
        adapted = find_submodule(predictor.model, lambda part: isinstance(part, kind), "PeftModel")
        if peft is None or adapted is None:
            raise ConfigError(
                "an output path without a suffix means a PEFT adapter, but the model has no "
                "PeftModel",
                file=self.path,
                remedy=f"choose a name that ends in {' or '.join(EXPORTERS)}",
            )
        if choose_protection():
            raise SecurityError(
                "the export must be encrypted, but PEFT writes and reads only plain folders",
                file=self.path,
                remedy="add --plaintext, or export the whole module to a .safetensors file",
            )
        partial = partial_path(self.path)
        shutil.rmtree(partial, ignore_errors=True)
        try:
            adapted.save_pretrained(str(partial))
            if self.path.exists():  # other files of the folder stay
                shutil.copytree(partial, self.path, dirs_exist_ok=True)
            else:
                publish(partial, self.path)
        finally:
            shutil.rmtree(partial, ignore_errors=True)
        if omitted := _find_omitted(predictor, adapted, peft):
            logger.warning(
                f"the adapter lacks the trained parameters {list_names(omitted)}; list their "
                "layers in modules_to_save, or export the whole module to a .safetensors file"
            )
        return "PEFT adapter"


def _find_omitted(predictor: Predictor, adapted: Any, peft: Any) -> list[str]:
    """Return the names of the trained parameters that PEFT does not save."""
    layer: Any = predictor.model.layers[0]
    saved = {
        tensor.data_ptr()
        for name in adapted.peft_config
        for tensor in peft.get_peft_model_state_dict(adapted, adapter_name=name).values()
    }
    if any(config.is_prompt_learning for config in adapted.peft_config.values()):
        saved |= {tensor.data_ptr() for tensor in adapted.prompt_encoder.parameters()}
    return [
        name
        for name, tensor in layer.module.named_parameters()
        if tensor.requires_grad and tensor.data_ptr() not in saved
    ]
