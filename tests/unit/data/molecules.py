"""A dataset of graphs with every kind of field, which tests convert with `mpidl shard`."""

import numpy as np

from mpidl.cli.main import main

NAME = f"{__file__}:Molecules"


class Molecules:
    def __init__(self, count=40, first=0):
        self.count, self.first = count, first

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        index += self.first
        rng = np.random.default_rng(index)
        atoms = 0 if index % 5 == 0 else int(rng.integers(1, 90))
        return {
            "pos": rng.normal(size=(atoms, 3)),
            "z": rng.integers(1 << 60, size=atoms),
            "edge_index": rng.integers(9, size=(2, index % 4)),
            "pairs": rng.random((index % 3, 2, index % 7)) < 0.5,
            "rare": np.full(2 + (index == 37), index, np.float32),  # ragged by one sample
            "never": np.zeros((0, 2), np.int16),
            "name": "é" * (index % 3) + str(index) * (index > 0),
            "targets": {"energy": -2e5 - index / 3, "stable": index % 2 == 0},
            "label": index % 2,
        }


def shard(out, *options, count=40, first=0):
    sizes = ["--arg", f"count={count}", "--arg", f"first={first}"]
    assert main(["shard", NAME, "--out", str(out), *sizes, *map(str, options)]) == 0
    return out


def assert_samples(fields, arrays, indices):
    """Compare what a reader returned with the dataset: values, shapes and dtypes."""
    decoded = {name: fields[name].decode(array) for name, array in arrays.items()}
    assert {len(samples) for samples in decoded.values()} == {len(indices)}
    for row, index in enumerate(indices):
        expected = Molecules()[int(index)]
        expected |= {f"targets.{key}": value for key, value in expected.pop("targets").items()}
        assert decoded.keys() == expected.keys()
        for name, value in expected.items():
            np.testing.assert_array_equal(decoded[name][row], value, strict=True, err_msg=name)
