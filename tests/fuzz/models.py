"""Parsers of the files of a Hugging Face model, and of chat messages."""

from __future__ import annotations

import json
from pathlib import Path

from tests.fuzz.target import Target, by_file, target


@target("index of sharded weights", "mpidl.base.files.weight_index")
def _index(folder: Path) -> Target:
    from mpidl.models.pretrained.folder import open_folder

    shard = "model-00001-of-00001.safetensors"
    (folder / shard).touch()
    (folder / "config.json").write_text('{"model_type": "bert"}')
    seed = json.dumps({"metadata": {}, "weight_map": {"a": shard, "b": shard}}).encode()
    index = folder / "model.safetensors.index.json"
    return Target([seed], by_file(index, lambda path: open_folder(path.parent)))


@target("modules of sentence-transformers")
def _modules(folder: Path) -> Target:
    from mpidl.models.pretrained.sentence import read_recipe

    (folder / "1_Pooling").mkdir()
    (folder / "1_Pooling" / "config.json").write_text('{"pooling_mode": "cls"}')
    kinds = {"": "Transformer", "1_Pooling": "Pooling", "2_Normalize": "Normalize"}
    entries = [{"path": path, "type": f"sentence_transformers.{k}"} for path, k in kinds.items()]
    seed = json.dumps(entries).encode()
    return Target([seed], by_file(folder / "modules.json", lambda path: read_recipe(path.parent)))


@target("chat messages", "mpidl.models.pretrained.processor")
def _messages(folder: Path) -> Target:
    from mpidl.models.pretrained.processor import read_messages

    seed = b'[{"role": "user", "content": "a"}, {"role": "assistant", "tool_calls": [{}]}]'
    return Target([seed], lambda content: read_messages(content.decode(errors="surrogateescape")))
