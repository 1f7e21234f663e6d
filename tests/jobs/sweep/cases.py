"""Draws a run from a seed, without knowledge of which settings conflict."""

import random
from itertools import combinations

from mpidl.sync.conflicts import find_conflicts

SIZES = {"train": 70, "validation": 23, "test": 11}
EPOCHS = 3
BUILT_IN = {
    "mlp": {"hidden": [16, 16]},
    "cnn": {"size": "tiny"},
    "resnet": {"depth": 10, "width": 4},
    "vit": {"size": "tiny", "width": 12, "heads": 6, "dropout": 0.1},
    "unet": {"size": "tiny"},
    "gpt": {"width": 12, "heads": 6, "depth": 3, "tied": True},
}
MODULES = ["plain", "bn", "local_bn", "dropout", "tied", "frozen", "sparse", "converted"]
STEPS = ["plain", "bn", "dropout", "tied", "sparse", "unused", "own"]
MODELS = [*BUILT_IN, *(f"module:{k}" for k in MODULES), *(f"step:{k}" for k in STEPS)]
STRATEGIES = {  # weight, settings
    "allreduce": (9, {}),
    **{
        f"zero{n}": (2.5, {"strategy": "zero", "stage": n, "bucket_mib": 0.0005}) for n in (1, 2, 3)
    },
    "robust": (1, {"strategy": "robust"}),
    "local_sgd": (1.5, {"strategy": "local_sgd", "steps": 3}),
    "gossip": (1, {"strategy": "gossip"}),
    "async_gossip": (1, {"strategy": "async_gossip"}),
    "hogwild": (1, {"strategy": "hogwild"}),
    "server": (1, {"strategy": "parameter_server"}),
    "server0": (1, {"strategy": "parameter_server", "staleness": 0}),
    "one_sided": (1, {"strategy": "one_sided_server"}),
}
SUMMED = ("allreduce", "zero1", "zero2", "zero3", "server0")
SERVERS = ("server", "server0", "one_sided")
ASYNCHRONOUS = ("async_gossip", "hogwild", *SERVERS)
RATES = {"sgd": 0.03, "adam": 0.01, "adamw": 0.01, "adagrad": 0.03, "lamb": 0.02, "lars": 2.0}
EXTRAS = {  # weight, values
    "compression": (3, ["fp16", "bf16", "int8", "sign", "topk", "powersgd"]),
    "privacy": (0.7, ["poisson", "shuffle"]),
    "parallel": (6, ["tensor", "pipeline", "sequence"]),
    "fault": (1, ["shrink", "shrink", "spare"]),
    "channel": (0.7, ["all"]),
    "shares": (1, ["list", "measured"]),
    "precision": (1.5, ["bfloat16"]),
    "groups": (2, [True]),
    "decay": (2, [0.05]),
    "clip": (3, [0.2]),
    "ema": (2, [0.8]),
    "schedule": (3, ["constant", "step", "plateau", "one_cycle"]),
    "warmup": (2, [0.5, 1, "steps"]),
    "patience": (1.5, [1, 2]),
    "validate_every": (1.5, [2, 4]),
    "augment": (2, ["flip", "crop", "noise", "mixup", "cutmix"]),
    "balance": (2, ["classes", "sqrt"]),
    "loss": (2, ["smoothing", "weights"]),
    "freeze": (1, [True]),
    "drop_last": (1, [True]),
    "micro": (3, [1, 2, 3, 6, 8]),
    "saves": (3, ["steps", "steps", "memory", "minutes"]),
    "sealed": (1, [True]),
    "audit": (1, [True]),
    "test": (1.5, [True]),
    "steps": (2, [7, 11]),
    "max_steps": (1.5, [6, 8]),
    "workers": (1, [1]),
}
SAVES = {
    "steps": {"checkpoint.every_steps": 2},
    "memory": {"checkpoint.memory_steps": 2},
    "minutes": {"checkpoint.every_minutes": 1e-9},
}
NEUTRAL = ("fault", "channel", "saves", "sealed", "audit", "test", "workers")
EFFECTIVE = [
    "precision",
    "groups",
    "decay",
    "clip",
    "ema",
    "warmup",
    "augment",
    "balance",
    "loss",
    "freeze",
    "compression",
]


def draw(seed):
    rng = random.Random(seed)
    model = rng.choice(MODELS)
    is_step, is_image = model.startswith("step"), model != "gpt" and "sparse" not in model
    tasks = ["classification"] * 3 + ["regression"] * 2 + ["multilabel"]
    tasks += ["segmentation"] * (":" in model and is_image and "converted" not in model)
    task = {"unet": "segmentation", "gpt": "language_model"}.get(model) or rng.choice(tasks)
    data = ["shards", "shards", "index", "encrypted"] + ["dataset"] * 2 * (model != "gpt")
    case = {
        "model": model,
        "task": task,
        "data": rng.choice(data + ["ragged"] * 2 * (is_step and is_image)),
    }
    case["strategy"] = rng.choices([*STRATEGIES], [w for w, _ in STRATEGIES.values()])[0]
    case["ranks"] = rng.choice([1, 1, 2, 2, 3] if case["strategy"] == "allreduce" else [2, 2, 3])
    case["batch"] = rng.choice([16, 18, 24])
    if model != "step:own":
        case["optimizer"] = rng.choices([*RATES], [4, 2, 4, 1 + 6 * ("sparse" in model), 1, 1])[0]
    several = case["ranks"] > 1
    plausible = {
        "compression": several and case["strategy"] == "allreduce",
        "parallel": several
        and case["strategy"] in SUMMED[:4]
        and (":" not in model or "converted" in model),
        "augment": is_image and not is_step,
        "balance": task == "classification",
        "loss": task in ("classification", "segmentation") and not is_step,
        "workers": case["data"] == "dataset",
        **dict.fromkeys(("fault", "channel", "shares"), several),
        **dict.fromkeys(("groups", "decay", "schedule", "warmup"), model != "step:own"),
    }
    names = [name for name in EXTRAS if plausible.get(name, True)]
    for _ in range(rng.randint(4, 8)):
        names.remove(name := rng.choices(names, [EXTRAS[n][0] for n in names])[0])
        case[name] = rng.choice(EXTRAS[name][1])
    if case.get("fault") == "spare" and case["ranks"] < 3:
        case["fault"] = "shrink"
    if case.get("parallel") == "sequence" and model not in ("gpt", "unet"):
        case["parallel"] = "pipeline"
    if case.get("parallel") == "sequence" and active(case) == 3:
        case["ranks"] = 2
    if task == "segmentation" and case.get("augment") in ("mixup", "cutmix", "crop"):
        case["augment"] = "flip"
    return case


def list_feature_pairs(seed):
    """Return the pairs of a run's further settings, strategy, and kinds of model and data."""
    case = draw(seed)
    model = "built-in" if case["model"] in BUILT_IN else case["model"].partition(":")[0]
    features = [model, case["strategy"], case["data"], *(name for name in EXTRAS if name in case)]
    return list(combinations(features, 2))


def active(case):
    return case["ranks"] - (case.get("fault") == "spare")


def workers(case):
    return active(case) - (case["strategy"] in SERVERS)


def without(case, *names):
    return {name: value for name, value in case.items() if name not in names}


def source(case):
    return f"{case['task']}{'-ids' * ('sparse' in case['model'])}"


def settings(case):
    """Return the dotted settings of a case."""
    family, _, kind = case["model"].partition(":")
    task = case["task"]
    s = {"train.epochs": EPOCHS, "train.global_batch": case["batch"], "train.log_every": 1}
    s |= {"checkpoint.keep": 30, "sync.watchdog": 150}
    for split in ("train", "validation", *["test"] * ("test" in case)):
        s[f"data.{split}"] = f"data/{source(case)}-{case['data']}-{split}"
        if case["data"] == "dataset":
            s[f"data.{split}"] = "sweep_models.py:Samples"
            s[f"data.{split}_args"] = {
                "path": f"data/{source(case)}-{split}.npz",
                "as_dict": family == "step",
            }
    if kind:
        name = "Net" if family == "module" else "OwnOptimizer" if kind == "own" else "Step"
        s |= {"model.name": f"sweep_models.py:{name}", "model.kind": kind, "model.goal": task}
        s |= {"converted": {"model.kernels": "mpidl"}}.get(kind, {})
    else:
        s |= {"model.name": family} | {f"model.{k}": v for k, v in BUILT_IN[family].items()}
    if kind == "local_bn":
        s["model.synchronized"] = False
    if family != "step":
        s |= {"task.name": task} | ({"task.vocabulary": 12} if family == "gpt" else {})
    s |= {f"sync.{k}": v for k, v in STRATEGIES[case["strategy"]][1].items()}
    parts = _further_settings(case)
    for name in case:
        s |= parts.get(name, {})
    return s


def _further_settings(case):
    family, _, kind = case["model"].partition(":")
    get = case.get
    lr = RATES.get(get("optimizer"), 0)
    frozen = "stem*" if kind else {"mlp": "dense1", "gpt": "embedding*"}.get(family, "conv*")
    return {
        "optimizer": {"optim.name": get("optimizer"), "optim.lr": lr},
        "compression": {"sync.compression": get("compression")},
        "privacy": {
            "privacy.clip": 1.0,
            "privacy.noise": 0.3,
            "privacy.seed": 1,
            "privacy.sampling": get("privacy"),
        },
        "parallel": {f"parallel.{get('parallel')}": active(case)},
        "fault": {"fault.mode": get("fault"), "fault.copy_steps": 2}
        | ({"fault.spares": 1} if get("fault") == "spare" else {}),
        "channel": {"security.channel": {"name": "tls-like", "scope": "all"}},
        "shares": {
            "train.shares": [2, 1, 1][: active(case)] if get("shares") == "list" else "measured"
        },
        "precision": {"train.precision": get("precision")},
        "groups": {"optim.groups": [{"params": ["*bias"], "lr": lr * 0.3, "weight_decay": 0}]},
        "decay": {"optim.weight_decay": get("decay")},
        "clip": {"optim.clip_norm": get("clip")},
        "ema": {"optim.ema": get("ema")},
        "schedule": {"optim.schedule": get("schedule")}
        | {
            "step": {"optim.milestones": [1, 2], "optim.gamma": 0.5},
            "plateau": {"optim.plateau": {"patience": 0, "factor": 0.5, "threshold": 0.9}},
        }.get(get("schedule"), {}),
        "warmup": {"optim.warmup_steps": 3}
        if get("warmup") == "steps"
        else {"optim.warmup_epochs": get("warmup")},
        "steps": {"train.steps": get("steps"), "train.epochs": 1},
        "max_steps": {"train.max_steps": get("max_steps")},
        "patience": {"train.patience": get("patience")},
        "validate_every": {"train.validate_every": get("validate_every")},
        "augment": {
            f"augment.{get('augment')}": {"padding": 1} if get("augment") == "crop" else {}
        },
        "balance": {"data.balance": get("balance")}
        | ({"data.label": "y"} if family == "step" and case["data"] == "dataset" else {}),
        "loss": {"loss.name": "cross_entropy"}
        | (
            {"loss.label_smoothing": 0.1}
            if get("loss") == "smoothing"
            else {"loss.class_weights": [0.5, 1, 2]}
        ),
        "freeze": {"model.frozen": [frozen]},
        "drop_last": {"data.drop_last": True},
        "micro": {"train.micro_batches": get("micro")},
        "saves": SAVES.get(get("saves")),
        "sealed": {"security.seal_for": ["job"]},
        "audit": {"security.audit.folder": "runs/audit"},
        "workers": {"data.workers": 1},
    }


def expect_conflicts(case):
    """Return the table's conflicts of a case, and the entries of the case that cause them."""
    strategy = case["strategy"]
    kind = case["model"].split(":")[-1]
    is_step = case["model"].startswith("step")
    is_asynchronous = strategy in ASYNCHRONOUS
    is_gradient_sum = strategy in SUMMED[:4]
    is_synchronized = kind in ("bn", "resnet") and not is_asynchronous
    facts = {
        "asynchronous": is_asynchronous,
        "windows": strategy in ("async_gossip", "hogwild", "one_sided"),
        "shared_windows": strategy == "hogwild",
        "equal_shares": not is_gradient_sum,
        "altered_sums": strategy not in ("allreduce", "zero1") or "compression" in case,
        "optimizing_server": strategy in ("server", "server0"),
        "zero3": strategy == "zero3",
        "no_momentum": case.get("optimizer") == "adagrad",
        "drawn_samples": "balance" in case,
        "drop_last": "drop_last" in case,
        "mixing": case.get("augment") in ("mixup", "cutmix"),
        "parallel": "parallel" in case,
        "protected_checkpoints": "sealed" in case,
        "encrypted_input": case["data"] == "encrypted" and "sealed" not in case,
        "batch_norm": kind in ("bn", "local_bn", "resnet"),
        "collective_layers": is_synchronized and active(case) > 1,
        "training_step": is_step,
        "module_optimizers": kind == "own",
    }
    causes = {name: name for name in ("privacy", "fault", "channel", "shares", "ema")}
    causes |= {"encrypted": "channel", "encrypted_nodes": "channel"}
    for feature, name, values in (
        ("measured", "shares", ["measured"]),
        ("momentum_cycle", "schedule", ["one_cycle"]),
        ("memory_steps", "saves", ["memory"]),
        ("averaging", "strategy", [*ASYNCHRONOUS, "local_sgd", "gossip"]),
    ):
        if case.get(name) in values:
            causes[feature] = name
    rows = find_conflicts(facts | {feature: name in case for feature, name in causes.items()})
    return rows, {causes.get(row.first) or causes[row.second] for row in rows}
