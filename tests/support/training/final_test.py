"""The data and settings of a run with a test set."""

from __future__ import annotations

import numpy as np
import pytest

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.sync import STRATEGIES

SETTINGS = {name: {"sync": {"strategy": name}} for name in STRATEGIES} | {
    "one bucket": {"sync": {"strategy": "zero", "stage": 3}},
    "zero 3": {"sync": {"strategy": "zero", "stage": 3, "bucket_mib": 0.001}},
    "bfloat16": {"train": {"precision": "bfloat16"}},
    "batch norm": {"model": {"name": "resnet", "size": "tiny"}},
    "tensor": {"parallel": {"tensor": 2}},
    "pipeline": {"parallel": {"pipeline": 2}},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The validation labels are flipped, so that the last checkpoint is not the best."""
    from mpidl.comm.context import init

    context = init()
    folder = context.on_root(lambda: str(tmp_path_factory.mktemp("splits")), "making it", str)
    rng = np.random.default_rng(0)
    for split, count in {"train": 96, "validation": 24, "test": 3}.items():
        label = np.arange(count) % 2
        image = rng.normal(label[:, None, None], 1, (count, 8, 8)).astype("f4")
        arrays = {"image": image, "label": 1 - label if split == "validation" else label}
        source = Source(count, lambda a, b, all=arrays: {k: v[a:b] for k, v in all.items()})
        path = tmp_path_factory.getbasetemp().joinpath(folder, split)
        write_dataset(source, path, WriteOptions(1), context, lambda count: None)
    return folder
