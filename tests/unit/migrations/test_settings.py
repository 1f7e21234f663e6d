"""Settings of 0.1.0 mean what they meant in files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from mpidl.config import build_config, load_config
from mpidl.config.load import add_default_optimizer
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
    expected = {"data": {"train": "a"}, **now}
    add_default_optimizer(expected, {})
    assert found == build_config(expected, "here")
    assert len(notes) == 1 and "mpidl 0.1.0" in notes[0]


def test_the_command_line_overrides_a_converted_file(tmp_path: Path) -> None:
    path = former(tmp_path, '[model]\nname = "mlp"\noptions = { hidden = [8] }')
    assert load_config(path, ["model.hidden=[4]"]).to_tree()["model"]["hidden"] == (4,)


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
