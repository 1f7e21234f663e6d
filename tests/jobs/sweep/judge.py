"""Judges one case of the sweep.

A case must be refused, in one attempt, for exactly the conflicts that the table has for it. Without
the settings concerned it must train, as they ask, with the validation losses of plain PyTorch or of
a twin without the settings that must not matter. The seed selects one further check:

    effect   dropping a setting changes the losses, or a note says that it has no effect
    resume   a stopped and resumed run has the same losses, bit for bit
    use      evaluate, predict and export reproduce the validation loss of the best checkpoint
"""

import json
import math
import random
import re
import shutil
from pathlib import Path

import numpy as np
import torch

from tests.jobs.sweep import sweep_models
from tests.jobs.sweep.cases import (
    ASYNCHRONOUS,
    EFFECTIVE,
    EPOCHS,
    NEUTRAL,
    SIZES,
    SUMMED,
    active,
    draw,
    expect_conflicts,
    settings,
    without,
    workers,
)
from tests.jobs.sweep.reference import arrays, in_pytorch, loss_of, prepare, tensors
from tests.jobs.sweep.runs import Run, must


def judge(seed):
    case = draw(seed)
    print(case)
    prepare(case)
    Path(f"runs/{seed}").mkdir()
    conflicts, causes = expect_conflicts(case)
    if conflicts:
        refused = Run(case, f"{seed}/refused", allowed=(1,))
        assert not refused.records
        assert refused.text.count("used with") == len(conflicts), refused.text
        assert all(row.reason in refused.text for row in conflicts), refused.text
        case = {"strategy": "allreduce"} | without(case, *causes)
    run = Run(case, f"{seed}/main")
    check_settings(case, run)
    base = check_losses(case, run, seed)
    if seed % 3 == 0:
        check_effect(*base, seed)
    elif seed % 3 == 1:
        check_resume(case, run, seed)
    else:
        check_use(case, run, seed)
    shutil.rmtree(f"runs/{seed}")


def gap(first, second):
    return max(abs(first[k] - second[k]) / abs(second[k]) for k in first.keys() & second.keys())


def is_repeatable(case):
    is_ordered = case["strategy"] not in ASYNCHRONOUS or case["strategy"] == "server0"
    return (is_ordered or workers(case) == 1) and case.get("shares") != "measured"


def checkpoints_of(run):
    return sorted(Path(run.folder, "checkpoints").glob("step-*.h5"))


def check_settings(case, run):
    """Check the settings whose effect shows in the files and the output of a run."""
    get = case.get
    last = max(run.losses)
    epoch = (math.floor if "drop_last" in case else math.ceil)(SIZES["train"] / case["batch"])
    total = get("steps", EPOCHS * epoch)
    assert last == min(total, get("max_steps", total)) or "early stopping" in run.text
    every = get("validate_every", epoch)
    assert {*range(epoch, last, epoch), *range(every, last, every), last} == run.losses.keys()
    if get("micro", 1) > workers(case) and "privacy" not in case:
        largest = max(map(int, re.findall(r"PASS (\d+)", run.raw)), default=0)
        assert largest <= -(-case["batch"] // case["micro"])
    files = checkpoints_of(run)
    if get("saves") == "steps":
        assert {*range(2, last, 2)} <= {int(file.stem[5:]) for file in files}
    if "sealed" in case or case["data"] == "encrypted":
        assert not any(file.read_bytes().startswith(b"\x89HDF") for file in files)
    if "channel" in case:
        assert "messages encrypted" in run.text
    if "audit" in case:
        logs = [path.read_text() for path in Path("runs/audit").rglob("*.jsonl")]
        assert any(run.folder in text and "train.finished" in text for text in logs)
        shutil.rmtree("runs/audit")
    if case["model"].startswith("step") and "warmup" not in case:  # selected by the loss
        assert run.losses[best_step(run)] == min(run.losses.values())


def check_losses(case, run, seed):
    """Compare a run with its reference. Return the simplest equivalent case, and its run."""
    get = case.get
    kind = case["model"].split(":")[-1]
    count = workers(case)
    has_norm = kind in ("bn", "local_bn", "resnet")
    is_random = kind in ("dropout", "vit")
    is_local = kind == "local_bn" or case["strategy"] in ASYNCHRONOUS
    is_summed = (case["strategy"] in SUMMED or count == 1) and "compression" not in case
    if count > 1 and "parallel" not in case:  # the limits that the manual states
        is_summed &= not (is_random and (get("micro", 4) % count or "shares" in case))
        is_summed &= not (has_norm and (is_local or get("micro", 1) > 1))
    limit = 2e-4 if ":" in case["model"] else 2e-3
    if "precision" in case or kind == "resnet":
        limit = 0.03
    is_plain = not (is_random or {"augment", "privacy"} & case.keys())
    is_plain &= get("optimizer") not in ("lamb", "lars") and not (has_norm and get("micro", 1) > 1)
    if is_summed and is_plain and ":" in case["model"]:
        assert gap(run.losses, in_pytorch(case)) < limit
        return case, run
    twin = without(case, *NEUTRAL) | {"ranks": active(case)}
    twin["data"] = "shards" if case["data"] in ("index", "encrypted") else case["data"]
    if is_summed:
        twin = without(twin, "shares", "parallel") | {"ranks": 1, "strategy": "allreduce"}
        twin |= {"micro": get("micro", 4)} if get("parallel") == "pipeline" else {}
    if twin == case or not (is_summed or is_repeatable(case)):
        return case, run
    other = Run(twin, f"{seed}/twin")
    compared = run.losses
    if kind == "resnet" and case["batch"] <= 4 * twin.get("micro", 1):
        # Batch norm over so few samples multiplies rounding errors by about 3 in each step.
        compared = dict([min(compared.items())])
    assert gap(compared, other.losses) < limit
    return twin, other


def check_effect(case, run, seed):
    names = [name for name in EFFECTIVE if name in case]
    if "precision" in case:  # 16-bit gradients may pass a compressor unchanged
        names = [name for name in names if name != "compression"]
    if names and is_repeatable(case):
        name = random.Random(seed).choice(names)
        # The gradients may never reach the limit, so clipping is compared with a lower one.
        changed = case | {name: 1e-4} if name == "clip" else without(case, name)
        other = Run(changed, f"{seed}/no-{name}")
        assert other.losses != run.losses or re.search(f"{name}.* no effect", run.text), name


def check_resume(case, run, seed):
    rng = random.Random(-seed - 1)
    name = f"{seed}/again"
    files = checkpoints_of(run)
    step = rng.randint(1, max(1, max(run.losses) - 3))
    how = rng.choice(["signal", "cap", *["kill"] * (len(files) > 1)])
    flags = ["--resume"]
    if how == "kill":
        shutil.copytree(run.folder, f"runs/{name}")
        Path(f"runs/{name}/metrics.jsonl").unlink()
        flags = ["--resume-from", f"runs/{name}/checkpoints/{rng.choice(files[:-1]).name}"]
    elif how == "cap":
        Run(case, name, more={"train.max_steps": step})
    else:
        stop = {"name": "sweep_models.py:Stop", "step": step}
        Run(case, name, more={"train.callbacks": [stop]}, allowed=(0, 75))
    again = Run(case, name, *flags)
    if is_repeatable(case) and case["strategy"] not in ASYNCHRONOUS:
        assert max(again.losses) == max(run.losses) and not gap(again.losses, run.losses), how
        assert how == "kill" or best_step(again) == best_step(run), how


def best_step(run):
    return int(re.search(r"\((?:best|last), step (\d+)\)", run.text)[1])


def check_use(case, run, seed):

    wanted, (x, y) = run.losses[best_step(run)], tensors(case, "validation")
    family, _, kind = case["model"].partition(":")
    limit, s = 0.02 if "precision" in case else 1e-4, settings(case)

    def compare(name, loss, wanted=wanted):
        assert abs(float(loss) / wanted - 1) < limit, name

    text = must("evaluate", run.folder, "--json")
    tested = [r["loss"] for r in run.records if r["kind"] == "test"]
    compare("evaluate", json.loads(re.search(r"(?m)^\{.*", text)[0])["loss"], *tested)
    data = [s["data.validation"]]
    for key, value in s.get("data.validation_args", {}).items():
        data += ["--arg", f"{key}={str(value).lower()}"]
    out = f"runs/{seed}/out"
    must("predict", run.folder, *data, "--output", "raw", "--out", f"{out}.npz", "--plaintext")
    with np.load(f"{out}.npz") as file:
        raw = torch.tensor(file["raw"])
    compare("predict", loss_of(case, raw if family == "step" else raw.movedim(-1, 1), y))
    if kind:
        from safetensors.torch import load_file

        must("export", run.folder, f"{out}.safetensors", "--names", "module", "--plaintext")
        net = sweep_models.Net(kind, case["task"]).eval().requires_grad_(False)
        net.load_state_dict(load_file(f"{out}.safetensors"), strict=kind != "tied")
        compare("export", loss_of(case, net(x), y))
    else:
        must("export", run.folder, f"{out}.onnx", "--plaintext")
        import onnxruntime

        onnxruntime.disable_telemetry_events()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        session, given = (
            onnxruntime.InferenceSession(f"{out}.onnx", options),
            arrays(case, "validation")["x"],
        )
        (raw,) = session.run(
            ["raw"], {session.get_inputs()[0].name: given[:, :-1] if family == "gpt" else given}
        )
        compare("export", loss_of(case, torch.tensor(raw).movedim(-1, 1), y))
