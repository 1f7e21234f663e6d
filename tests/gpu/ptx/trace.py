"""Traces training runs of real size on the CuPy backend, without a GPU and without arithmetic.

    python -m tests.gpu.ptx.trace resnet50 train.precision=bfloat16 [--gpu H100] [--ranks 2]

The real `Trainer`, CuPy, its memory pools and stream capture run; `recorder.py` writes down the
launches. Counts, bytes and memory are therefore exact, given that each array counts once per
launch, and that cuBLASLt is one launch with any epilogue. Times are estimates (`costs.py`).
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import numpy as np

from tests.gpu.ptx.costs import GPUS, count, estimate

TOKENS = {"task.name": "language_model", "optim.name": "adamw", "optim.clip_norm": 1.0}
MASKS = {"task.name": "segmentation", "optim.name": "adam"}
GPT = TOKENS | {"task.vocabulary": 50257, "model.name": "gpt", "model.tied": True}
# name: shape of a sample, kind of label, classes, batch per GPU, settings
MODELS = {
    "cnn": ((28, 28, 1), "class", 10, 128, {}),
    "resnet50": ((224, 224, 3), "class", 1000, 128, {}),
    "vit": ((224, 224, 3), "class", 1000, 128, {"optim.name": "adamw"}),
    "gpt2": ((1025,), "token", 0, 16, GPT),
    "unet": ((256, 256, 3), "mask", 2, 16, MASKS),
    "volume": ((128, 128, 128, 1), "class", 2, 2, {"optim.name": "adam"}),  # no 3-D U-Net exists
    "fno": ((128, 128, 1), "field", 0, 64, {"optim.name": "adam"}),
    "lstm": ((257,), "token", 0, 64, TOKENS | {"task.vocabulary": 10000}),
    "encoder": ((512, 512), "class", 2, 32, {"optim.name": "adamw"}),  # with attention dropout
}


def trace(model, settings=(), *, ranks=1, gpu="A100", gib=80, steps=6, **data):
    """Return a dictionary for each rank: "steps" (lists of events), "peak" bytes, "error", "log".

    Args:
        data: Any of shape, batch (per GPU), samples, and validation (a number of samples).
    """
    from tests.gpu.ptx.runs.helpers import interpret

    with tempfile.TemporaryDirectory() as folder:
        job = {"model": model, "settings": dict(settings), "gib": gib, "steps": steps} | data
        command = "-m", "tests.gpu.ptx.trace", "--rank", folder, json.dumps(job)
        done = interpret(*command, architecture=GPUS[gpu].architecture, ranks=ranks)
        log, files = done.stdout + done.stderr, sorted(Path(folder).glob("rank*.json"))
        assert len(files) == ranks, log[-3000:]
        return [json.loads(file.read_text()) | {"log": log} for file in files]


def add_models():
    """Register the two models that mpidl does not have."""
    from mpidl import nn
    from mpidl.models import MODELS as KNOWN
    from mpidl.models import model
    from mpidl.nn.layers.conv import MaxPoolND

    @model(samples="any", tiny={})
    def volume(input_shape, outputs):
        """Build the encoder of a 3-D U-Net."""
        layers = []
        for channels in (32, 64, 128, 256):
            for _ in range(2):
                layers += [nn.Conv3D(channels, 3, bias=False), nn.GroupNorm(8, relu=True)]
            layers.append(MaxPoolND((2, 2, 2), (2, 2, 2), (0, 0, 0)))
        return [*layers, nn.GlobalAvgPool(), nn.Dense(outputs)]

    @model(samples="series", tiny={})
    def encoder(input_shape, outputs, *, dropout: float = 0.1):
        """Build six blocks like `torch.nn.TransformerEncoderLayer`.

        Args:
            dropout: Dropout rate of the attention weights.
        """
        layers = []
        for _ in range(6):
            layers.append(nn.Residual([nn.LayerNorm(), nn.SelfAttention(8, dropout=dropout)]))
            layers.append(
                nn.Residual([nn.LayerNorm(), nn.Dense(2048, relu=True), nn.Dense(input_shape[1])])
            )
        return [*layers, nn.GlobalAvgPool(), nn.Dense(outputs)]

    globals().update(volume=volume, encoder=encoder)
    KNOWN.entries |= {name: f"__main__:{name}" for name in ("volume", "encoder")}


def write_data(context, name, samples, shape, kind, classes):
    from mpidl.cli.main import main

    dtype = {"token": np.int32, "field": np.float32}.get(kind, np.uint8)
    x = np.broadcast_to(np.resize(np.arange(251), shape).astype(dtype), (samples, *shape))
    arrays = {"x": x}
    if kind == "class":
        arrays["label"] = classes - 1 - np.arange(samples) % classes
    elif kind != "token":
        arrays["label"] = x if kind == "field" else x[..., 0] % classes
    if context.is_root:
        np.savez(f"{name}.npz", **arrays)
    context.barrier()
    assert not main(["shard", f"{name}.npz", "--out", name])


def configure(job, context):
    """Write the datasets of a job, and return its configuration."""
    from mpidl.config import build_config

    shape, kind, classes, batch, settings = MODELS[job["model"]]
    batch = job.get("batch", batch) * context.size
    flat = {"model.name": job["model"], "backend.name": "cupy", "train.global_batch": batch}
    flat["train.epochs"] = 99
    sizes = {"train": job.get("samples", batch * (job["steps"] + 2))}
    for name, samples in (sizes | {"validation": job.get("validation")}).items():
        if samples:
            flat[f"data.{name}"] = name
            write_data(context, name, samples, job.get("shape", shape), kind, classes)
    tree = defaultdict(dict)
    for key, value in (flat | settings | job["settings"]).items():
        section, _, name = key.partition(".")
        tree[section][name] = value
    return build_config(dict(tree), "trace")


def run_rank(folder, job):
    """Trace this rank's part of a run, and write it to a file in `folder`."""
    os.environ["MPIDL_GPU_TRIALS"] = "off"
    import mpidl
    from tests.gpu.ptx.recorder import Recorder

    recorder = Recorder(job["gib"])
    from mpidl.train.observers.events import Observer

    os.chdir(folder)
    add_models()
    context, steps = mpidl.init(), []

    def leave(error=""):
        result = {"steps": steps, "error": error, "peak": recorder.peak}
        Path(f"partial{context.rank}").write_text(json.dumps(result))
        Path(f"partial{context.rank}").rename(f"rank{context.rank}.json")
        end = time.monotonic() + 60  # the first rank to exit ends the job
        while len(list(Path().glob("rank*.json"))) < context.size and time.monotonic() < end:
            time.sleep(0.05)
        sys.stdout.flush()
        os._exit(0)

    class Meter(Observer):
        """Ends a traced step when its result is read, which is after the next one is enqueued."""

        def step_finished(self, record):
            steps.append(recorder.events)
            recorder.events = []
            if len(steps) == job["steps"]:
                leave()

    try:
        trainer = mpidl.Trainer(configure(job, context), context, say=print, observers=[Meter()])
        trainer.prepare()
        recorder.events = []
        trainer.run()
    except mpidl.MpidlError as error:
        leave(" ".join(str(error).split()))
    leave()


def report(result, gpu):
    """Print the counts of the last step, and the estimated times of its most costly kernels."""
    print(result["log"], end="")
    if result["error"]:
        sys.exit(f"after {len(result['steps'])} steps: {result['error']}")
    step, times = result["steps"][-1], defaultdict(list)
    print(", ".join(f"{name} {number:,}" for name, number in count(step).items()))
    for event in step:
        place = f" {event['at']}" if event["route"] in ("cupy", "move") else ""
        times[event["name"] + place].append(1e3 * estimate(event, GPUS[gpu]))
    total = sum(map(sum, times.values()))
    print(f"peak {result['peak'] / 2**30:.2f} GiB; estimate for the {gpu}: {total:.1f} ms")
    for name in sorted(times, key=lambda name: -sum(times[name]))[:12]:
        print(f"  {sum(times[name]):8.2f} ms {len(times[name]):5} x {name}")


def main():
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("settings", nargs="*", help="section.key=value")
    parser.add_argument("--gpu", choices=GPUS, default="A100")
    for name in ("ranks", "gib", "steps", "batch", "samples", "validation"):
        parser.add_argument(f"--{name}", type=float if name == "gib" else int)
    args = {key: value for key, value in vars(parser.parse_args()).items() if value is not None}
    pairs = (setting.split("=", 1) for setting in args.pop("settings"))
    report(trace(settings={key: _parse(text) for key, text in pairs}, **args)[0], args["gpu"])


def _parse(text):
    try:
        return json.loads(text)
    except ValueError:
        return text


if __name__ == "__main__":
    if sys.argv[1:2] == ["--rank"]:
        run_rank(sys.argv[2], json.loads(sys.argv[3]))
    else:
        main()
