"""An index of weights names existing files of its own kind, in its own folder."""

import json

import pytest

from mpidl.base.files.weight_index import list_shards, read_json_config
from mpidl.errors import CheckpointError
from tests.support.raising import raises


@pytest.mark.parametrize(
    "places", [{}, ["a.bin"], {"w": "./a.bin"}, {"w": "c.txt"}, {"w": "d.bin"}]
)
def test_each_shard_is_listed_once_and_other_names_are_rejected(places, tmp_path):
    index, files = tmp_path / "model.bin.index.json", [tmp_path / "a.bin", tmp_path / "b.bin"]
    for path in (*files, tmp_path / "c.txt"):
        path.write_text("[1]")
    assert read_json_config(index) == read_json_config(files[0]) == {}
    index.write_text(json.dumps({"weight_map": {"u": "b.bin", "v": "a.bin", "w": "b.bin"}}))
    assert list_shards(index) == files and list_shards(files[0]) == files[:1]
    index.write_text(json.dumps({"weight_map": places}))
    with raises(CheckpointError, file=index):
        list_shards(index)
