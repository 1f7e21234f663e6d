"""Folders for Hugging Face libraries: a whole transformers model, or a PEFT adapter."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mpidl import checkpoint as ckpt
from mpidl.base.extras import load_extra
from mpidl.base.files import publish, remove_tree, sync, sync_tree, writing
from mpidl.base.files.permissions import keep_permissions
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.base.usercode.stored_models import WEIGHTS, StoredModels, store_models
from mpidl.comm.context import Context
from mpidl.data.admission import DataAccess
from mpidl.data.storage.folder import create_unfinished
from mpidl.errors import ConfigError, SecurityError
from mpidl.inference.export.completeness import refuse_incomplete
from mpidl.inference.export.formats import AUTO, EXPORTERS, SHARD_MIB, Exporter, FolderLayout
from mpidl.inference.export.preprocessing import list_outer_parts
from mpidl.inference.predict import Predictor
from mpidl.models.custom import is_in_pytorch
from mpidl.models.pretrained.folder import CONFIG, LABELS
from mpidl.models.pretrained.processor import Processor
from mpidl.models.weights.module import find_submodule
from mpidl.storage import choose_protection, current_operation

ADAPTER, ADAPTER_CONFIG = "PEFT adapter", "adapter_config.json"
# What an earlier export may have left, and `from_pretrained` could prefer to the new files
_STALE = ("model*.safetensors", "model.safetensors.index.json", "adapter_*", LABELS)
_PROCESSORS = ("PreTrainedTokenizerBase", "ProcessorMixin", "ImageProcessingMixin")


class HuggingFaceFolder(Exporter):
    """The `PeftModel` or the transformers model in a module, with its tokenizer or processor."""

    folder = FolderLayout()

    def check(self) -> None:
        if not self.path.exists():
            super().check()
        elif not self.path.is_dir() or (any(self.path.iterdir()) and not self._has_export()):
            what = "exists, and is not the folder of a model or an adapter"
            remedy = f"choose a new folder, or a file name that ends in {' or '.join(EXPORTERS)}"
            raise ConfigError(what, file=self.path, remedy=remedy)
        options = {
            "--input-dtype": self.input_dtype != AUTO,
            "--names": self.names != AUTO,
            "--samples": self.samples is not None,
        }
        _reject(options, "a folder", f"choose a name that ends in {' or '.join(EXPORTERS)}")

    def _has_export(self) -> bool:
        if (self.path / CONFIG).is_file():  # a run has this file too
            return any(self.path.glob(f"model*{WEIGHTS}")) and not any(self.path.glob("*/*.h5"))
        return (self.path / ADAPTER_CONFIG).is_file() or any(self.path.glob(f"*/{ADAPTER_CONFIG}"))

    @contextmanager
    def open(self, path: Path, context: Context, *, ema: bool) -> Iterator[Predictor]:
        """Build the module, but leave its parameters in the checkpoint."""
        current_operation().authorize_model(file := ckpt.find(path))
        with ckpt.open_weights(file, context, DataAccess.of_site().file, ema=ema) as saved:
            if not is_in_pytorch(saved.meta.parameters):
                raise self._no_model_error()
            from mpidl.inference.export.unloaded import UnloadedPredictor

            yield UnloadedPredictor(saved)

    def write(self, predictor: Any) -> str:
        adapted = _find(predictor, "peft", "PeftModel")
        model = adapted or _find(predictor, "transformers", "PreTrainedModel")
        if model is None:
            raise self._no_model_error()
        if choose_protection():
            raise SecurityError(
                "the export must be encrypted, but transformers and PEFT read only plain folders",
                file=self.path,
                remedy="add --plaintext, or export the whole module to a .safetensors file",
            )
        if adapted is None:
            _reject({"--merge": self.folder.merge}, "a model without an adapter", "train with LoRA")
        module = predictor.model.layers[0].module
        files = _read_base_files(module, model, predictor.meta.pretrained)
        with self._writing() as partial:
            if adapted is not None and not self.folder.merge:
                saved = self._write_adapter(partial, model, predictor, files)
                written, self.parameters = ADAPTER, sum(tensor.numel() for tensor in saved)
            else:
                saved = list(model.parameters())
                written = self._write_model(partial, model, predictor, merge=adapted is not None)
            if not _write_processor(partial, module, files) and written != ADAPTER:
                logger.warning("the folder has no tokenizer or processor: the run stores none")
            _check_complete(predictor, saved)
        return written

    def _write_model(self, folder: Path, model: Any, predictor: Any, *, merge: bool) -> str:
        import torch
        from transformers import PreTrainedModel

        load_extra("transformers.core_model_loading", "exporting a whole model")  # since 5.0
        from mpidl.inference.export.transformers_model import ModelWriter, defer_merging

        model, adapters = defer_merging(model, predictor.reader) if merge else (model, [])
        if not isinstance(model, PreTrainedModel):
            _reject({"--merge": True}, "an adapter of a plain module", "use a transformers model")
        dtype = None if self.folder.dtype == AUTO else getattr(torch, self.folder.dtype)
        writer = ModelWriter(model, predictor.reader, adapters, dtype)
        shards = writer.write(folder, int(self.folder.shard_mib * 2**20))
        self.parameters = model.num_parameters()
        dtype_name = str(writer.dtype).removeprefix("torch.")
        return f"{model.config.architectures[0]} in {dtype_name}, {shards} file(s) of weights"

    def _write_adapter(
        self, folder: Path, adapted: Any, predictor: Any, base_files: Mapping[str, bytes]
    ) -> list[Any]:
        """Write the files of all adapters, and return the tensors that they contain."""
        from peft import get_peft_model_state_dict

        from mpidl.models.pretrained.model import find_model_kind

        options = {"--dtype": self.folder.dtype != AUTO}
        _reject(options | {"--shard-mib": self.folder.shard_mib != SHARD_MIB}, "an adapter")
        if (self.path / CONFIG).is_file():
            what = "is the folder of a whole model, which an adapter cannot replace"
            raise ConfigError(what, file=self.path, remedy="choose a new folder, or add --merge")
        embeddings = {"save_embedding_layers": _needs_embeddings(adapted, base_files)}
        state, saved = adapted.state_dict(keep_vars=True), list[Any]()
        for name, config in adapted.peft_config.items():
            saved += get_peft_model_state_dict(adapted, state, name, **embeddings).values()
            saved += adapted.prompt_encoder[name].parameters() if config.is_prompt_learning else ()
        wanted = {*map(id, saved), *predictor.trained.values()}
        with predictor.reader.loaded(p for p in adapted.parameters() if id(p) in wanted):
            adapted.save_pretrained(str(folder), **embeddings)
        base = adapted.get_base_model()  # with a config.json, the folder would be a whole model
        if find_model_kind(type(base).__name__, {}) == "classification":
            names = [base.config.id2label[index] for index in range(base.config.num_labels)]
            (folder / LABELS).write_text(json.dumps(names))
        return saved

    @contextmanager
    def _writing(self) -> Iterator[Path]:
        """Yield a temporary folder, whose files are published if the `with` block succeeds."""
        with writing(self.path):
            partial = create_unfinished(self.path.resolve())
        try:
            with writing(self.path):
                yield partial
                if not self.path.exists():
                    publish(partial, self.path)
                    return
                sync_tree(partial)  # before the previous export is deleted
                keep_permissions(self.path, partial)
                written = [path.relative_to(partial) for path in (*partial.rglob("*"), partial)]
                for pattern in _STALE if (partial / CONFIG).exists() else ():
                    for stale in self.path.glob(pattern):
                        stale.unlink()
                # Other files of the folder stay.
                shutil.copytree(partial, self.path, copy_function=shutil.move, dirs_exist_ok=True)
                for name in written:  # files too, since a move into a mount point copies them
                    sync(self.path / name)
        except (ValueError, TypeError, NotImplementedError) as error:  # of transformers or PEFT
            remedy = "export the whole module to a .safetensors file"
            what = f"the model cannot be exported: {error}"
            raise ConfigError(what, file=self.path, remedy=remedy) from error
        finally:
            remove_tree(partial)

    def _no_model_error(self) -> ConfigError:
        return ConfigError(
            "an output path without a suffix means a Hugging Face folder, but the model has "
            "neither a transformers model nor a PeftModel",
            file=self.path,
            remedy=f"choose a name that ends in {' or '.join(EXPORTERS)}",
        )


def _reject(options: Mapping[str, bool], target: str, other: str = "add --merge") -> None:
    """Raise ConfigError for the first option that is given."""
    for option in (name for name, is_given in options.items() if is_given):
        what = f"{option} does not apply to {target}"
        raise ConfigError(what, option=option, remedy=f"omit it, or {other}")


def _find(predictor: Predictor, package: str, kind: str) -> Any:
    """Return the submodule of a class, or None. If there is one, its package is imported."""
    wanted = getattr(sys.modules.get(package), kind, ())
    return find_submodule(predictor.model, lambda part: isinstance(part, wanted), kind)


def _check_complete(predictor: Any, saved: Sequence[Any]) -> None:
    exported = set(map(id, saved))
    remedy = "export the whole module to a .safetensors file"
    if omitted := [name for name, key in predictor.trained.items() if key not in exported]:
        what = f"the folder lacks the trained parameters {list_names(omitted)}"
        refuse_incomplete(what, f"{remedy}, or list an adapter's layers in modules_to_save")
    if parts := list_outer_parts(predictor):
        what = f"the folder lacks {', '.join(parts)}"
        refuse_incomplete(what, f"{remedy}, which describes them (docs/reference/export.md)")


def _read_base_files(module: Any, model: Any, stored: StoredModels) -> dict[str, bytes]:
    """Return the files of the base model without its weights, from the run if it stores them."""
    name = vars(module).get("pretrained_name") or getattr(model, "name_or_path", "")
    base = stored.get(name) or store_models([name] if name else []).get(name)
    contents = base.contents() if base else ()
    return {file.name: content for file, content in contents if WEIGHTS not in file.name}


def _needs_embeddings(adapted: Any, base_files: Mapping[str, bytes]) -> bool | str:
    """Return PEFT's `save_embedding_layers`. Its value "auto" may query the Hugging Face Hub."""
    size = getattr(getattr(adapted, "config", None), "vocab_size", None)
    if CONFIG not in base_files or size is None:
        return AUTO
    layers = adapted.get_input_embeddings(), adapted.get_output_embeddings()
    is_resized = json.loads(base_files[CONFIG]).get("vocab_size", size) != size
    return is_resized or any("base_layer" in dict(e.named_children()) for e in layers if e)


def _write_processor(folder: Path, module: Any, base_files: Mapping[str, bytes]) -> bool:
    """Write the module's tokenizer or processor, or else the base model's. False if none exists."""
    library = sys.modules.get("transformers")
    kinds = tuple(getattr(library, name) for name in _PROCESSORS) if library else ()
    values = [value for part in module.modules() for value in vars(part).values()]
    values += [v for p in values if isinstance(p, Processor) for v in vars(p).values()]
    processors = {id(value): value for value in values if issubclass(type(value), kinds)}
    for processor in reversed(processors.values()):  # the first one takes precedence
        processor.save_pretrained(folder)
    own = (CONFIG, ADAPTER_CONFIG, "generation_config.json")
    files = {} if processors else {n: data for n, data in base_files.items() if n not in own}
    for name, content in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content)
    return bool(processors or files)
