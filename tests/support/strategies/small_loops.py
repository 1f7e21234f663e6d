"""The smallest fleet loops, for tests of everything around the gradients."""

import numpy as np
import pytest

from mpidl import data, fleet, nn, optim


@pytest.fixture(autouse=True)
def in_data_folder(tmp_path, tmp_path_factory, monkeypatch):
    """Run in a new folder that links to the dataset "data", with the samples 0 to 5."""
    monkeypatch.chdir(tmp_path)
    shared = tmp_path_factory.getbasetemp() / "six-samples"
    if not shared.exists():
        with data.ShardWriter(shared) as writer:
            writer.append(x=np.arange(6.0)[:, None].repeat(3, 1))
    (tmp_path / "data").symlink_to(shared)


def build(rule=optim.SGD, layers=(), **options):
    model = nn.Model([nn.Dense(2), *layers], (3,), fleet.create_ops("numpy"))
    model.parameters.values[...] = 0
    return fleet.DistributedOptimizer(rule(model.parameters, model.ops), model, **options)


def finish_loop(optimizer, folder, epochs=1, **values):
    """Train until `epochs`, set `values` after each epoch, and return the loop's values."""
    for epoch in optimizer.iterate_epochs("data", 3, epochs=epochs, folder=folder):
        for _ in epoch:
            optimizer.step(0.1, count=1)
        epoch.values.update(values)
    return optimizer.loop_values
