"""The datasets of the sweep, and its reference: a plain PyTorch loop in one process."""

import contextlib
import copy
import io
import itertools
import math
import re
from pathlib import Path

import h5py
import numpy as np
import torch

from tests.jobs.sweep import sweep_models
from tests.jobs.sweep.cases import EPOCHS, RATES, SIZES, settings, source, without
from tests.jobs.sweep.runs import Run, must

PROBED_EPOCHS = 6  # enough for the longest `train.steps`


def arrays(case, split):

    n, task = SIZES[split], case["task"]
    rng = np.random.default_rng(n)
    if task == "language_model":
        return {"x": (rng.integers(0, 12, (n, 1)) + np.cumsum(rng.integers(1, 3, (n, 9)), 1)) % 12}
    c = rng.permutation(np.resize([0, 0, 0, 1, 1, 2], n))
    z = np.array([[1, 0], [-1, 1], [0, -1]])[c] + rng.normal(0, 0.4, (n, 2))
    x = (0.5 + z[:, None, None] + rng.normal(0, 0.7, (n, 8, 8, 2))).astype("f4")
    y = {
        "classification": c,
        "regression": (1 + z).astype("f4"),
        "segmentation": np.digitize(x[..., 0], [0, 1]),
        "multilabel": np.hstack([z > 0, z > 0.7]).astype("f4"),
    }[task]
    return {
        "x": c[:, None] * 10 + rng.integers(0, 20, (n, 4)) if "sparse" in case["model"] else x,
        "y": y,
    }


def prepare(case):

    for split, kind in itertools.product(SIZES, {"shards", case["data"]} - {"dataset"}):
        raw, out = f"data/{source(case)}-{split}", f"data/{source(case)}-{kind}-{split}"
        if Path(out).exists():
            continue
        values = arrays(case, split)
        if not Path(f"{raw}.npz").exists():
            np.savez(raw, **values)
            with h5py.File(f"{raw}.h5", "w") as file:
                file.update(values)
        fields = ["--out", out, "--feature", "x", *["--label", "y"] * ("y" in values)]
        if kind == "index":
            must("index", f"{raw}.h5", *fields)
        elif kind == "ragged":
            must(
                "shard",
                "sweep_models.py:Ragged",
                "--arg",
                f"path={raw}.npz",
                "--shards",
                "2",
                *fields,
            )
        else:
            must(
                "shard",
                f"{raw}.npz",
                "--shards",
                "2",
                *fields,
                *["--seal-for", "job"] * (kind == "encrypted"),
            )


def tensors(case, split):
    """Return the inputs and targets as a module gets them."""

    now, train = (
        {k: torch.tensor(v) for k, v in arrays(case, s).items()} for s in (split, "train")
    )
    x, y = now["x"], now["y"] if "y" in now else now["x"][:, 1:]
    for index in range(len(x) * (case["data"] == "ragged")):
        x[index, 4 + index % 5 :] = 0
    if not case["model"].startswith("step"):
        if x.ndim == 4:
            x = (x - train["x"].mean((0, 1, 2))) / train["x"].std((0, 1, 2), correction=0)
        if case["task"] == "regression":
            y = (y - train["y"].mean(0)) / train["y"].std(0, correction=0)
    return x.permute(0, 3, 1, 2) if x.ndim == 4 else x, y


def loss_of(case, outputs, y):

    if case.get("loss") == "weights":  # the manual: divided by the number of samples
        weight = torch.tensor([0.5, 1, 2])
        return sweep_models.loss_of(
            case["task"], outputs, y, weight=weight, reduction="none"
        ).mean()
    return sweep_models.loss_of(case["task"], outputs, y, label_smoothing=0.1 * ("loss" in case))


def sample_order(case):
    probe = {k: case[k] for k in ("batch", "balance", "drop_last") if k in case}
    probe["data"] = "dataset" if case["data"] == "dataset" else "shards"
    name = "order-" + "-".join(map(str, probe.values()))
    if not Path(f"runs/{name}.log").exists():
        probe |= {
            "model": "step:plain",
            "task": "classification",
            "strategy": "allreduce",
            "ranks": 1,
            "micro": 1,
        }
        prepare(probe)
        s = without(
            settings(probe), "model.kind", "model.goal", "data.validation", "data.validation_args"
        )
        Run(
            probe,
            name,
            given=s | {"model.name": "sweep_models.py:Order", "train.epochs": PROBED_EPOCHS},
        )
    found = dict(re.findall(r"ORDER (\d+) (.*)", Path(f"runs/{name}.log").read_text()))
    return [[*map(int, found[str(step)].split())] for step in range(len(found))]


def in_pytorch(case):
    """Return the validation loss after each step of a plain PyTorch loop."""

    get, kind, order = case.get, case["model"].split(":")[1], sample_order(case)
    net = (sweep_models.OwnOptimizer if kind == "own" else sweep_models.Net)(kind, case["task"])
    net.stem.sparse = False
    net.stem.requires_grad_("freeze" not in case)
    (x, y), held = tensors(case, "train"), tensors(case, "validation")
    steps, factor, best = len(order) // PROBED_EPOCHS, 1.0, math.inf
    total = get("steps", EPOCHS * steps)
    warmup = 3 if get("warmup") == "steps" else int(get("warmup", 0) * steps)

    def rate(step):
        if step < warmup:
            return (step + 1) / warmup
        cosine = (1 + math.cos(math.pi * (step - warmup) / (total - warmup))) / 2
        return {None: cosine, "step": 0.5 ** min(step // steps, 2)}.get(get("schedule"), factor)

    if kind == "own":
        made = net.configure_optimizers()
        optimizer, scheduler = made["optimizer"], made["lr_scheduler"]["scheduler"]
    else:
        lr, named = RATES[case["optimizer"]], [*net.named_parameters()]
        groups = [
            {"params": [p for n, p in named if n.endswith("bias") == flag]}
            for flag in (True, False)
        ]
        groups[0] |= {"lr": 0.3 * lr, "weight_decay": 0} if "groups" in case else {}
        name = {"sgd": "SGD", "adam": "Adam", "adamw": "AdamW", "adagrad": "Adagrad"}[
            case["optimizer"]
        ]
        more = {"momentum": 0.9} if name == "SGD" else {}
        optimizer = getattr(torch.optim, name)(groups, lr=lr, weight_decay=get("decay", 0), **more)
        if get("schedule") == "one_cycle":
            scheduler = torch.optim.lr_scheduler.OneCycleLR(
                optimizer, [g["lr"] for g in groups], total
            )
        else:
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    average, losses = copy.deepcopy(net).eval(), {}
    for step, rows in enumerate(order[:total], 1):
        optimizer.zero_grad()
        with contextlib.redirect_stdout(io.StringIO()):
            loss_of(case, net(x[rows]), y[rows]).backward()
        if "clip" in case:
            torch.nn.utils.clip_grad_norm_(net.parameters(), case["clip"])
        optimizer.step()
        with torch.no_grad():
            for mean, value in zip(average.parameters(), net.parameters(), strict=False):
                mean.lerp_(value, 1 - get("ema", 0) * (step > 1))
            for mean, value in zip(average.buffers(), net.buffers(), strict=False):
                mean.copy_(value)
            losses[step] = float(loss_of(case, average(held[0]), held[1]))
        if get("schedule") == "plateau" and 0 in (
            step % steps,
            step % get("validate_every", steps),
        ):
            best, factor = (
                (losses[step], factor) if losses[step] < 0.1 * best else (best, factor / 2)
            )
        scheduler.step()
    return losses
