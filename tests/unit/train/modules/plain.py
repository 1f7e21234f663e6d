"""Trains with a custom loss, as a run and in plain PyTorch on whole batches."""

import numpy as np
import torch

from mpidl import checkpoint as ckpt
from mpidl.data import LaneSampler
from tests.support.data.lanes import lane_order
from tests.unit.train.modules import losses
from tests.unit.train.modules.runs import store, train

SAMPLES, BATCH, EPOCHS, RATE, DECAY = 34, 16, 2, 0.02, 0.1
_RNG = np.random.default_rng(0)
X = _RNG.normal(size=(SAMPLES, 4)).astype(np.float32)
CLASSES, VALUES = _RNG.integers(0, 3, SAMPLES), _RNG.normal(size=(SAMPLES, 3)).astype(np.float32)
CLASSES[:], VALUES[:, 0] = CLASSES.clip(np.arange(SAMPLES) % 2), np.abs(VALUES[:, 0]) + 0.9
OF_CLASSES = ("weighted", "ignoring", "two_terms")


def settings(folder, context, name):
    """Return the sections of a run with this loss, and write its data and initial weights."""
    from safetensors.torch import save_file

    y = CLASSES if name in OF_CLASSES else VALUES
    data = store(folder / "data", context, {"x": X, "label": y})
    weights = folder / "start.safetensors"
    context.on_root(lambda: save_file(new_module().state_dict(), weights), "writing weights")
    return {
        "data": {"train": data, "validation": data, "mean": 0.0, "std": 1.0},
        "model": {"name": f"{losses.__file__}:net", "weights": str(weights)},
        "loss": {"name": f"{losses.__file__}:{name}"},
        "task": {} if name in OF_CLASSES else {"name": "regression", "normalize": False},
        "optim": {"lr": RATE, "momentum": 0.9, "weight_decay": DECAY, "clip_norm": 0},
        "train": {"epochs": EPOCHS, "global_batch": BATCH, "micro_batches": 4},
    }


def new_module():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return losses.net()


def loss_of(criterion, module, name, rows):
    y = CLASSES if name in OF_CLASSES else VALUES
    loss = criterion(module(torch.from_numpy(X[rows])), torch.from_numpy(y[rows]))
    return loss[0] / loss[1] if isinstance(loss, tuple) else loss


def train_plainly(name):
    """Return the trained parameters by their names in a checkpoint, and the loss of all data."""
    module, is_module = new_module(), name.lower() == "balanced"
    criterion = losses.Balanced() if is_module else getattr(losses, name)
    named = dict(module.named_parameters("torch1"))
    named |= dict(criterion.named_parameters("loss1")) if is_module else {}
    optimizer = torch.optim.SGD(named.values(), RATE, momentum=0.9, weight_decay=DECAY)
    sampler = LaneSampler(SAMPLES, BATCH, seed=0, order="blocks")
    for epoch in range(EPOCHS):
        lanes = [lane_order(sampler, epoch, lane) for lane in range(BATCH)]
        for step in range(sampler.steps):
            optimizer.zero_grad()
            rows = [int(lane[step]) for lane in lanes if step < len(lane)]
            loss_of(criterion, module, name, rows).backward()
            optimizer.step()
    trained = {key: parameter.detach().numpy() for key, parameter in named.items()}
    return trained, loss_of(criterion, module, name, slice(None)).item()


def parameters_of(path):
    saved = ckpt.read_checkpoint(path)
    flat, places = saved.buffers["parameters"], saved.meta.parameters.items()
    return {n: flat[start : start + np.prod(shape)].reshape(shape) for n, (start, shape) in places}


def assert_equals_pytorch(folder, context, name, **more):
    """Train a run, compare it with PyTorch, and return its last checkpoint."""
    path = train(folder / "run", context, **settings(folder, context, name) | more)
    expected, loss = train_plainly(name)
    actual = parameters_of(path)
    assert actual.keys() == expected.keys()
    for key, values in expected.items():
        np.testing.assert_allclose(actual[key], values, rtol=1e-4, atol=1e-5, err_msg=key)
    loss /= SAMPLES if name == "summed" else 1
    np.testing.assert_allclose(ckpt.read_checkpoint(path).meta.metrics["loss"], loss, rtol=1e-4)
    return path
