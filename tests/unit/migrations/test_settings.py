"""Settings of 0.1.0 mean what they meant, in files and on the command line."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from mpidl.config import build_config, load_config, read_model
from mpidl.errors import ConfigError

DATA = '[data]\ntrain = "a"\n'
# What 0.1.0 read -> the same now
FORMER: dict[str, tuple[str, dict[str, Any]]] = {
    "options of the model": (
        '[model]\nname = "resnet"\noptions = { depth = 10, synchronised = false }',
        {"model": {"name": "resnet", "depth": 10, "synchronized": False}},
    ),
    "size": (
        '[model]\nname = "cnn"\noptions = { size = "tiny", hidden = [8] }',
        {"model": {"name": "cnn", "size": "tiny", "hidden": [8]}},
    ),
    "label smoothing": (
        "[train]\nlabel_smoothing = 0.1",
        {"loss": {"name": "cross_entropy", "label_smoothing": 0.1}},
    ),
    "no label smoothing": ("[train]\nlabel_smoothing = 0", {}),
    "zero": (
        '[sync]\nstrategy = "zero"\nbucket_mib = 2\ncompression = "none"\nzero = { stage = 3 }',
        {"sync": {"strategy": "zero", "stage": 3, "bucket_mib": 2}},
    ),
    "local SGD": (
        '[sync]\nstrategy = "local_sgd"\n[sync.local_sgd]\nsteps = 4\nslow_momentum = 0.5',
        {"sync": {"strategy": "local_sgd", "steps": 4, "slow_momentum": 0.5}},
    ),
    "gossip": (
        '[sync]\nstrategy = "gossip"\ngossip = { graph = "ring", mode = "push_sum", period = 2 }',
        {"sync": {"strategy": "gossip", "graph": "ring", "push_sum": True, "period": 2}},
    ),
    "asynchronous gossip": (
        '[sync]\nstrategy = "gossip"\ngossip = { graph = "random", mode = "async", period = 2 }',
        {"sync": {"strategy": "async_gossip", "graph": "random", "period": 2}},
    ),
    "Hogwild!": (
        '[sync]\nstrategy = "hogwild"\nhogwild = { average_every = 3 }',
        {"sync": {"strategy": "hogwild", "average_every": 3}},
    ),
    "servers": (
        '[sync]\nstrategy = "parameter_server"\n'
        'parameter_server = { staleness = 4, delay_compensation = 0.1, transport = "messages" }',
        {"sync": {"strategy": "parameter_server", "staleness": 4, "delay_compensation": 0.1}},
    ),
    "one-sided servers": (
        '[sync]\nstrategy = "parameter_server"\n'
        'parameter_server = { servers = 2, transport = "rma" }',
        {"sync": {"strategy": "one_sided_server", "servers": 2}},
    ),
    "top-k": (
        '[sync]\ncompression = "topk"\ntopk_ratio = 0.1\npowersgd_rank = 2',
        {"sync": {"compression": {"name": "topk", "ratio": 0.1}}},
    ),
    "PowerSGD": (
        '[sync]\ncompression = "powersgd"\npowersgd_rank = 2\nerror_feedback = false',
        {"sync": {"compression": {"name": "powersgd", "rank": 2, "error_feedback": False}}},
    ),
    "options of no compressor": ("[sync]\ntopk_ratio = 0.1", {}),
    "the eps that LAMB had": (
        '[model]\noptions = {}\n[optim]\nname = "lamb"',
        {"optim": {"name": "lamb", "eps": 1e-8}},
    ),
}


def former(folder: Path, text: str) -> Path:
    path = folder / "run.toml"
    path.write_text(f"{DATA}{text}\n")
    return path


@pytest.mark.parametrize("name", FORMER)
def test_a_file_of_0_1_0_means_what_it_meant(tmp_path: Path, name: str) -> None:
    text, now = FORMER[name]
    notes: list[str] = []
    found = load_config(former(tmp_path, text), note=notes.append)
    assert found == build_config({"data": {"train": "a"}, **now}, "here")
    assert len(notes) == 1 and "mpidl 0.1.0" in notes[0]


def test_settings_of_both_releases_go_together(tmp_path: Path) -> None:
    """What the command line says wins over the file, whichever name it uses."""
    path = former(tmp_path, '[model]\nname = "mlp"\noptions = { hidden = [8] }')
    for name in ("model.options.hidden=[4]", "model.hidden=[4]"):
        model = load_config(path, [name, "train.label_smoothing=0.2"]).to_tree()["model"]
        assert model["hidden"] == (4,)
    new = former(tmp_path, '[sync]\ncompression = { name = "topk", ratio = 0.5 }')
    for given in (["sync.topk_ratio=0.1"], ["sync.compression=topk", "sync.topk_ratio=0.1"]):
        sync = load_config(new, given).to_tree()["sync"]
        assert sync["compression"]["ratio"] == 0.1
    new = former(tmp_path, '[sync]\nstrategy = "local_sgd"\nsteps = 8')
    assert load_config(new, ["sync.local_sgd.steps=4"]).to_tree()["sync"]["steps"] == 4
    given = ["sync.strategy=gossip", "sync.mode=async"]  # as of `mpidl compare`
    assert load_config(new, given).sync.strategy == "async_gossip"
    assert read_model("resnet", ["synchronised=false"]).to_tree()["synchronized"] is False


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("[model]\noptions = 3", "'model.options'"),
        ('[model]\nname = "mlp"\noptions = { hiden = [3] }', "'model.hiden'"),
        ("[sync]\ngossip = { period = 2 }", "'sync.gossip'"),
        ('[sync]\nstrategy = "gossip"\ngossip = { mode = "fast" }', "'sync.mode'"),
        ("[train]\nlabel_smoothing = 2", "label_smoothing is 2"),
    ],
)
def test_slips_are_named(tmp_path: Path, text: str, what: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(former(tmp_path, text))
    assert what in caught.value.what
