"""Trains a recipe as a run of mpidl, and with plain PyTorch on the same batches."""

import torch

from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.data import LaneSampler
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.inference.predict import Predictor
from mpidl.train.trainer import Trainer
from tests.ranks.differential import losses, modules, training
from tests.ranks.differential.recipes import make_data

EPOCHS = 2


def train(recipe, context, folder, say):
    """Return the results of the run's last checkpoint and of the reference; on rank 0 only."""
    output = folder / f"run-{recipe.seed}"
    tree = _settings(recipe, _dataset(recipe.samples, context, folder), output)
    for index, steps in enumerate((recipe.resume_at, 0) if recipe.resume_at else (0,)):
        config = build_config(tree | {"train": tree["train"] | {"max_steps": steps}}, "recipe")
        trainer = Trainer(config, context, say=say, observers=[])
        try:
            trainer.prepare(resume=index > 0)
            trainer.run()
        finally:
            trainer.close()
    if not context.is_root:
        return {}, {}
    last = ckpt.list_checkpoints(output / "checkpoints")[0]
    (layer,) = Predictor(last, context.alone()).model.layers
    layer.refresh()
    x, _ = make_data(recipe.samples)
    reference = _train_reference(recipe, layer.module)
    actual = training.result_of(layer.module, x.to(layer.module.stem.weight.device))
    return {name: tensor.cpu() for name, tensor in actual.items()}, training.result_of(reference, x)


def _dataset(samples, context, folder):
    path = folder / f"data-{samples}"
    if not context.on_root(path.exists, "looking for the dataset", bool):
        x, y = (tensor.numpy() for tensor in make_data(samples))
        source = Source(samples, lambda low, high: {"x": x[low:high], "label": y[low:high]})
        write_dataset(source, path, WriteOptions(1), context, lambda count: None)
    return str(path)


def _settings(recipe, dataset, output):
    data = {"train": dataset, "mean": 0.0, "std": 1.0, "shuffle": recipe.shuffle}
    model = {"name": f"{modules.__file__}:Net", **recipe.module_options()}
    optim = {"name": recipe.optimizer, "lr": training.RATES[recipe.optimizer]}
    optim |= {"momentum": training.MOMENTUM} if recipe.optimizer == "sgd" else {"eps": training.EPS}
    optim["clip_norm"] = training.CLIP if recipe.gradients == "clip norm" else 0
    sync = {"strategy": "zero", "stage": recipe.zero} if recipe.zero else {}
    if recipe.overlap != "off":  # tiny buckets are sent while the backward pass continues
        sync |= {"bucket_mib": 5e-5} | ({} if recipe.zero else {"overlap": recipe.overlap})
    return {
        "defaults": "0.12",
        "data": data | ({"validation": dataset} if recipe.evaluates else {}),
        "model": model | {"frozen": ["*stem*"] if recipe.freezing == "always" else []},
        "loss": {} if recipe.loss == "mse" else {"name": f"{losses.__file__}:{recipe.loss}"},
        "task": {"name": "regression", "normalize": False},
        "optim": optim | {"weight_decay": recipe.weight_decay, "schedule": "constant"},
        "sync": sync,
        "train": {
            "epochs": EPOCHS,
            "global_batch": recipe.batch,
            **({"micro_batches": recipe.micro_batches} if recipe.micro_batches else {}),
            "seed": recipe.seed,
            "output": str(output),
        },
    }


def _train_reference(recipe, trained):
    """Train with plain PyTorch. Only the random constants come from the trained module."""
    module = modules.Net(**recipe.module_options())
    for name, buffer in module.named_buffers():
        if name.endswith(".drawn"):
            buffer.copy_(trained.get_buffer(name))
    module.stem.requires_grad_(recipe.freezing != "always")
    criterion = getattr(losses, recipe.loss, torch.nn.MSELoss)()
    parameters = [*module.parameters(), *criterion.parameters()]
    optimizer = training.make_optimizer(recipe, parameters)
    x, y = make_data(recipe.samples)
    sampler = LaneSampler(
        recipe.samples, recipe.batch, seed=recipe.seed, shuffle=recipe.shuffle, order="blocks"
    )
    for epoch in range(EPOCHS):
        lanes = [sampler.lane_order(epoch, lane) for lane in range(recipe.batch)]
        for step in range(sampler.steps):
            rows = [int(lane[step]) for lane in lanes if step < len(lane)]
            optimizer.zero_grad()
            outputs = module(x[rows])
            loss = criterion(outputs, y[rows].to(outputs.dtype))
            (loss[0] / loss[1] if isinstance(loss, tuple) else loss).backward()
            if recipe.gradients == "clip norm":
                torch.nn.utils.clip_grad_norm_(parameters, training.CLIP)
            optimizer.step()
        if recipe.evaluates:
            training.predict(module, x)
    return module
