"""`index` and `shard` give the samples that plain h5py slices give, and name their source."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.prepare import written_source
from mpidl.data.storage.described.origins_file import load_origins
from tests.support.data.generated_layouts import draw_layout

SEEDS = range(300)


def read_samples(folder):
    """Return (x, y) by (file, group, row, first step), read in a shuffled order."""
    with Reader(folder) as reader:
        place = np.random.default_rng(0).permutation(len(reader))
        arrays = reader.read([(0, 1), (1, len(reader))], place=place, threads=2)
    origins = load_origins(folder, reader.manifest)
    blocks = origins.blocks
    places = zip(*blocks.locate(origins.numbers.values), strict=True)
    keys = [(blocks.file(block), blocks.group(block), row, step) for block, row, step in places]
    assert len(set(keys)) == len(keys)
    names = reader.fields["v"].class_names
    classes = np.array([int(name) if name.isdigit() else name for name in names or ()])
    labels = classes[arrays["v"]] if names else arrays["v"]
    pairs = zip(arrays["u" if "u" in arrays else "a"][place], labels[place], strict=True)
    return dict(zip(keys, pairs, strict=True))


@pytest.mark.ci("0", "1", "2", "3", "4", "5")
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_samples_match_h5py(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if seed % 2:
        monkeypatch.setattr(written_source, "WHOLE_BYTES", 0)
    layout = draw_layout(seed)
    print(*layout.arguments)
    orders = []
    for command in ("index", "shard"):
        assert main([command, *layout.arguments, "--out", command]) == 0
        splits = [read_samples(path.parent) for path in sorted(Path(command).rglob("*.json"))]
        assert sorted(key for split in splits for key in split) == sorted(layout.samples)
        for split in splits:
            for key, (x, y) in split.items():
                assert np.array_equal(x, layout.samples[key][0]), (command, key)
                assert y == layout.samples[key][1], (command, key)
        trajectories = [{key[:3] for key in split} for split in splits]
        assert len(splits) == 1 or not set.intersection(*trajectories)
        orders.append(list(map(list, splits)))
    assert orders[0] == orders[1]
