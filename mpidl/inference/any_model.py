"""Opens any model by its name: a run, or a PyTorch module or Hugging Face model without a run."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.backend import Ops
from mpidl.base.extras import load_extra
from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.inference.code_choice import untrained_config
from mpidl.inference.loaded import (
    LoadedModel,
    Replicated,
    open_run,
    sparing_memory,
    verify_signature,
)
from mpidl.inference.source import ModelOptions, SourceKind, locate_model
from mpidl.models.pretrained.folder import digest_files
from mpidl.models.pretrained.processor import Processor
from mpidl.nn import Model
from mpidl.storage import current_operation
from mpidl.task.custom import SPEC

if TYPE_CHECKING:
    from mpidl.inference.runner import ModuleRunner

BATCH = 32  # records of a forward pass, if there is no run to take them from


class LoadedModule(LoadedModel):
    """A PyTorch module or a Hugging Face model, without a run. Collective."""

    has_run = False
    spec = SPEC
    batch_size = BATCH

    def __init__(
        self,
        name: Path | str,
        context: Context,
        backend: Ops | str,
        placement: Replicated,
        options: ModelOptions | None,
    ) -> None:
        with context.fail_together(f"loading {name}"):
            load_extra("torch", f"the model {name}")
        super().__init__(context, backend, options, placement, pytorch=True)
        with context.fail_together(f"loading {name} for inference"), ExitStack() as verified:
            source = self._source = locate_model(name, self.options)
            for file in source.files if context.is_root else ():
                verified.enter_context(verify_signature(file))
            self.config = untrained_config(source.code, self.options.model_arg)
            self.task = self.config.task.create(self.spec)
            with sparing_memory(bool(self.options.dtype)):
                self._module = self._open()
        self.path = source.path
        self.files = source.files
        self.title = self.config.model.name if source.folder is None else source.folder.name
        self.stored_models = {}
        self.decodes_images = not isinstance(getattr(self._module, "processor", None), Processor)
        pooling = self.describe().get("pooling")
        if context.is_root and pooling and not self.options.pooling:
            logger.notice(f"embeddings of {name}: {pooling} (see --pooling)")
        if context.is_root and source.code and not source.weights:
            logger.notice(
                f"{name} has the weights that its constructor sets (see --weights of mpidl predict)"
            )

    def _open(self) -> Any:
        return self.placement.open_module(self._source, self.options, self.config.model, self.ops)

    @property
    def network(self) -> Any:
        return self._module

    @property
    def sole_argument(self) -> str:
        return "" if self.processor else self.runner.sole_argument

    def _create_runner(self) -> ModuleRunner:
        from mpidl.inference.runner import ModuleRunner

        return ModuleRunner(self._module, self.device, self.title)

    def compute_digest(self) -> str:
        return digest_files(self.files)

    def step_model(self) -> Model:
        self.placement.check_rebuilding("run the validation_step of a module without a run")
        if self.processor is not None:
            what = "a Hugging Face model without a run cannot be evaluated on a stored dataset"
            remedy = "give the file of records, or the folder of images"
            raise ConfigError(what, where=self.title, remedy=remedy)
        from mpidl.inference.loading import wrap_for_evaluation

        return wrap_for_evaluation(self._module, self._open, self.config.model, self.ops)

    def describe(self) -> dict[str, str]:
        about = super().describe() | {"model": self.title}
        if (folder := self._source.folder) is not None:
            about["code"] = f"{type(self._module.model).__name__} of transformers"
            about |= {"revision": folder.revision} if folder.revision else {}
            about |= {"pooling": self._module.head.describe()} if self._module.head else {}
        return about


def open_loaded_model(
    name: Path | str,
    context: Context,
    backend: Ops | str,
    options: ModelOptions | None,
    placement: Replicated,
    *,
    ema: bool = True,
) -> LoadedModel:
    """Load any model with its weights; `Predictor` describes the arguments. Collective."""

    @retrying
    def find() -> tuple[SourceKind, Path, str]:
        source = locate_model(name, options)  # only this rank downloads
        current_operation().authorize_model(source.path, source.files)
        return source.kind, source.path, source.code

    kind, file, code = context.on_root(find, f"loading {name}", tuple[SourceKind, Path, str])
    if kind != "checkpoint":
        return LoadedModule(name, context, backend, placement, options)
    return open_run(name, file, context, backend, placement, options, code, ema=ema)
