"""Stored settings up to 0.14.0 state, after their migration, what their run has used."""

import pytest

from mpidl.config import build_config, load_config
from mpidl.config.recommended import apply_recommended
from mpidl.migrations import checkpoint_14
from mpidl.migrations.run_settings import open_record

FIELD = {"name": "x", "shape": [2], "mean": [0.25, 3.0], "std": [1.0, 2.0]}


def migrate(config, **inputs):
    config = {"data": {"train": "data"}, "train": {"micro_batches": 4}} | config
    tree = {"version": 14, "config": config, "inputs": {"features": [FIELD]} | inputs}
    return checkpoint_14.migrate(tree)["config"]


def test_a_run_without_the_line_keeps_the_earlier_values():
    stored = migrate({"sync": {"compression": "sign"}, "checkpoint": {"every_minutes": 0.0}})
    config = apply_recommended(build_config(stored, "test"))
    data = config.data
    assert config.sync.recipe is config.sync.by_node is config.train.round_micro_batches is False
    assert data.named_axes is data.share_scales is data.use_groups is False
    assert (data.spatial_axes, data.order) == ("maps", "lanes")
    assert config.checkpoint.every_minutes == 10


@pytest.mark.parametrize(("line", "staggered"), [("0.11", False), ("0.12", True), ("0.14", True)])
def test_the_line_becomes_facts(line, staggered):
    data = {"train": "data", "named_axes": True, "spatial_axes": "all", "order": "blocks"}
    stored = migrate({"defaults": line, "data": data, "train": {"inspect_metrics": False}})
    assert stored["data"] == data | {"staggered_axes": staggered}
    assert "defaults" not in stored and not stored["train"] and not stored["sync"]


@pytest.mark.parametrize(
    ("field", "more", "key", "value"),
    [
        ({"permutation": [1, 0]}, {}, "named_axes", "transposed"),
        ({}, {"apart": True}, "legacy_inputs", True),
        ({"dtype": "float"}, {"apart": True}, "legacy_inputs", None),
        ({"columns": ["soil=clay", "t"], "std": [0.1875**0.5, 2]}, {}, "standardize_one_hot", True),
        ({"columns": ["soil=clay", "t"]}, {}, "standardize_one_hot", None),
    ],
)
def test_the_inputs_show_how_they_were_prepared(field, more, key, value):
    assert migrate({}, features=[FIELD | field], **more)["data"].get(key) == value


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        ({"train": "data.py:Set"}, True),
        ({"train": "folder", "source": "<Set>"}, True),
        ({"train": "data.py:Set", "legacy_seeds": False}, False),
        ({"train": "s3://bucket/data"}, None),
    ],
)
def test_a_custom_dataset_without_the_key_has_shared_seeds(data, expected):
    assert migrate({"data": data})["data"].get("legacy_seeds") is expected


@pytest.mark.parametrize(("writer", "is_migrated"), [("0.9.0", True), ("0.15.0", False)])
def test_only_the_record_of_an_earlier_release_is_migrated(writer, is_migrated):
    record = open_record({"data": {"train": "data"}, "mpidl": {"version": writer}})
    assert ("named_axes" in record["data"]) == is_migrated


def test_a_run_file_with_a_removed_setting_is_read(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text('data.train = "data"\ntrain = {inspect_metrics = false, epochs = 3}')
    assert load_config(path).train.epochs == 3


def test_a_run_with_logarithmic_targets_keeps_its_metric():
    inputs = {"features": [FIELD], "transforms": {"log": {"y": [0]}}}
    tree = {"version": 14, "config": {"data": {"train": "data"}, "train": {}}, "inputs": inputs}
    assert checkpoint_14.migrate(tree)["inputs"]["transforms"]["pools_linear_targets"] is True
