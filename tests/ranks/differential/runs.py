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
from tests.ranks.differential.recipes import make_data, make_fields
from tests.support.data.lanes import lane_order

EPOCHS = 2


def train(recipe, context, folder, say):
    """Return the results of the run's last checkpoint and of the reference; on rank 0 only."""
    output = folder / f"run-{recipe.seed}"
    tree = _settings(recipe, _dataset(recipe, context, folder), output)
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
    predictor = Predictor(last, context.alone())
    (layer,) = predictor.model.layers
    layer.refresh()
    x, _ = make_data(recipe.samples)
    reference = _train_reference(recipe, layer.module)
    if recipe.interface:
        return _predict_longer_series(recipe, predictor, reference)
    actual = training.result_of(layer.module, x.to(layer.module.stem.weight.device))
    return {name: tensor.cpu() for name, tensor in actual.items()}, training.result_of(reference, x)


def _predict_longer_series(recipe, predictor, reference):
    """Return the weights and all outputs of both models, for more steps than in training."""
    fields = make_fields(recipe.samples, steps=7)
    predictor.follow({name: tuple(tensor.shape[1:]) for name, tensor in fields.items()})
    predicted = predictor.predict({name: tensor.numpy() for name, tensor in fields.items()})
    with torch.no_grad():
        outputs = reference.eval()(**fields)
    if "tuple" in recipe.interface:
        named = {"value": outputs[1], "output_0": outputs[0]}
    elif "dict" in recipe.interface:
        named = {"value": outputs["mean"], "output_variance": outputs["variance"]}
    elif "columns" in recipe.interface:
        named = {"value": outputs[:, modules.OUTPUTS :], "output": outputs}
    else:
        named = {"value": outputs}
    # After the passes, as in `result_of`, because some blocks change their weights in them
    actual = training.state_of(predictor.model.layers[0].module)
    expected = training.state_of(reference)
    actual |= {name: torch.from_numpy(array).double() for name, array in predicted.items()}
    expected |= {name: tensor.double() for name, tensor in named.items()}
    return {name: tensor.cpu() for name, tensor in actual.items()}, expected


def _make_inputs(recipe):
    return make_fields(recipe.samples) if recipe.interface else {"x": make_data(recipe.samples)[0]}


def _dataset(recipe, context, folder):
    samples = recipe.samples
    fields = _make_inputs(recipe) | {"label": make_data(samples)[1]}
    path = folder / f"data-{samples}-{len(fields)}"
    if not context.on_root(path.exists, "looking for the dataset", bool):
        source = Source(samples, lambda a, b: {n: t[a:b].numpy() for n, t in fields.items()})
        write_dataset(source, path, WriteOptions(1), context, lambda count: None)
    return str(path)


def _settings(recipe, dataset, output):
    data = {"train": dataset, "mean": 0.0, "std": 1.0, "shuffle": recipe.shuffle}
    model = {"name": f"{modules.__file__}:Net", **recipe.module_options()}
    task = {"name": "regression", "normalize": False}
    if recipe.interface:
        model["name"] = f"{modules.__file__}:FieldNet"
        data["layout"] = "series"
    for name, (_, prediction) in modules.CONTAINERS.items():
        if name in recipe.interface and prediction is not None:
            task["prediction"] = prediction
    optim = {"name": recipe.optimizer, "lr": training.RATES[recipe.optimizer]}
    optim |= {"momentum": training.MOMENTUM} if recipe.optimizer == "sgd" else {"eps": training.EPS}
    optim["clip_norm"] = training.CLIP if recipe.gradients == "clip norm" else 0
    sync = {"strategy": "zero", "stage": recipe.zero} if recipe.zero else {}
    if recipe.overlap != "off":  # tiny buckets are sent while the backward pass continues
        sync |= {"bucket_mib": 5e-5} | ({} if recipe.zero else {"overlap": recipe.overlap})
    return {
        "data": data | ({"validation": dataset} if recipe.evaluates else {}),
        "model": model | {"frozen": ["*stem*"] if recipe.freezing == "always" else []},
        "loss": {} if recipe.loss == "mse" else {"name": f"{losses.__file__}:{recipe.loss}"},
        "task": task,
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
    module = (modules.FieldNet if recipe.interface else modules.Net)(**recipe.module_options())
    for name, buffer in module.named_buffers():
        if name.endswith(".drawn"):
            buffer.copy_(trained.get_buffer(name))
    module.stem.requires_grad_(recipe.freezing != "always")
    criterion = getattr(losses, recipe.loss, torch.nn.MSELoss)()
    parameters = [*module.parameters(), *criterion.parameters()]
    optimizer = training.make_optimizer(recipe, parameters)
    inputs, y = _make_inputs(recipe), make_data(recipe.samples)[1]
    sampler = LaneSampler(
        recipe.samples, recipe.batch, seed=recipe.seed, shuffle=recipe.shuffle, order="blocks"
    )
    for epoch in range(EPOCHS):
        lanes = [lane_order(sampler, epoch, lane) for lane in range(recipe.batch)]
        for step in range(sampler.steps):
            rows = [int(lane[step]) for lane in lanes if step < len(lane)]
            optimizer.zero_grad()
            outputs = module(**{name: tensor[rows] for name, tensor in inputs.items()})
            loss = criterion(outputs, y[rows].to(module.head.weight.dtype))
            (loss[0] / loss[1] if isinstance(loss, tuple) else loss).backward()
            if recipe.gradients == "clip norm":
                torch.nn.utils.clip_grad_norm_(parameters, training.CLIP)
            optimizer.step()
        if recipe.evaluates:
            training.predict(module, *inputs.values())
    return module
