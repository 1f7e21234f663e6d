"""How the marker test uses each command and entry point on encrypted data.

Each use starts in a directory with the encrypted dataset `data`, its configuration `run.toml` and
the trained `run`, and the same for a text in `book`, `book.toml` and `writer`.
"""

import os
import runpy
import shlex
import sys
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import numpy as np

import mpidl
from mpidl.cli.main import main
from mpidl.errors import MpidlError, SecurityError
from tests.support.raising import raises


@dataclass(frozen=True)
class Use:
    """A use of mpidl.

    Attributes:
        run: A function, or command lines separated by " && ".
        restricted: It reads samples or runs a model, which a policy can deny.
    """

    run: object
    restricted: bool = True

    def succeeds(self):
        if isinstance(self.run, str):
            return all(main(shlex.split(line)) == 0 for line in self.run.split(" && "))
        try:
            self.run()
        except SecurityError:
            return False
        return True


def _serve_files():
    """The file channel would write responses as plaintext."""
    ports = ["--http-port", "0", "--grpc-port", "0"]
    assert main(["serve", "run", "--channel", "requests", *ports]) == 1


def _submit():
    profile = Path(os.environ["XDG_CONFIG_HOME"], "mpidl", "cluster.toml")
    profile.parent.mkdir(parents=True, exist_ok=True)
    profile.write_text('cluster.scheduler = "slurm"')
    with mock.patch.dict(os.environ, PATH=str(Path(sys.executable).parent)):  # without SLURM
        if main(["submit", "run.toml", "--dry-run", *NEW.split()]):
            raise SecurityError("mpidl submit rejects the job")


NEW = "--set train.output=new"
BEST = "run/checkpoints/best.h5"
COMMANDS = {
    "shard": Use("shard fields.h5 --label y --out new"),
    "index": Use("index fields.h5 --label y --out new"),
    "look": Use("look data/train --picture samples.png && look data/train --write plan.toml"),
    "init": Use("init data --out new.toml"),
    "check": Use("check run.toml --steps 2"),
    "launch": Use("launch --run-dir new -m string", False),
    "submit": Use(_submit),
    "train": Use(f"train run.toml {NEW} && train run.toml --resume --set train.epochs=2"),
    "why": Use("why run", False),
    "runs": Use("runs run", False),
    "top": Use("top run --once", False),
    "report": Use("report run --output new.html", False),
    "compare": Use("compare run.toml --strategies allreduce,local_sgd --out new"),
    "evaluate": Use("evaluate run --plot confusion.png"),
    "predict": Use("predict run data/test --out new.csv && predict run data/test --out new.h5"),
    "generate": Use("generate writer --prompt a --max-tokens 2"),
    "serve": Use(_serve_files, False),
    "quantize": Use("quantize run --out small.h5 --mode weight_only"),
    "export": Use("export run new.onnx && export run new.safetensors && export run new.c", False),
    "seal": Use(f"seal {BEST} --for bob --out new", False),
    "unseal": Use("unseal run/checkpoints --check", False),
    "rewrap": Use("rewrap run/checkpoints --add portal --new-key", False),
    "sign": Use(f"sign {BEST} --identity ada", False),
    "verify": Use("verify data/train", False),
    "bundle": Use("bundle run --identity ada", False),
    "reproduce": Use(
        "bundle run --identity ada && reproduce run/provenance.json --trusted site --output new"
    ),
    "summary": Use("summary run.toml --input 3", False),
    "plan": Use("plan run.toml --split --ranks 2", False),
}
# These open no samples, weights or predictions
OTHER_COMMANDS = {
    "jobs": "",
    "audit": "verify",
    "tune": "--largest-mib 0.001 --output tuned.json",
    "bench": "collectives --largest-mib 0.001 --factor 64 --seconds 0.01",
    "doctor": "",
    "stage-env": "--environment environment --folder tmp --packs packs",
    "keys": "show",
    "policy": "check person:ada train",
}

QUIET = {"epochs": 1, "verbose": False}
ADA = {"seal_for": ["ada"]}


def _samples():
    from tests.unit.storage.scan import TEXT, VALUE

    x = np.full((40, 3), VALUE, np.float32)
    x[:, 0] = np.arange(40)
    return x, np.array([f"{TEXT}-a", f"{TEXT}-b"] * 20)


def _fit():
    mpidl.fit("data", model="mlp", **QUIET)
    mpidl.fit(zip(*_samples(), strict=True), model="mlp", security=ADA, **QUIET)


def _continue():
    mpidl.load("run").fit(**QUIET)
    # The samples are far outside the range of the run's training data.
    mpidl.load("run").fit(*_samples(), checkpoint={"accept_changes": True}, **QUIET)


def _train():
    trainer = mpidl.Trainer(mpidl.load_config("run.toml", ["train.output=new"]))
    trainer.prepare()
    trainer.run()
    trainer.close()


def _read():
    with mpidl.Reader("data/train") as reader:
        reader.read([(0, 2)])


def _write_shards():
    with mpidl.Reader("data/train") as reader:
        batch = reader.read([(0, len(reader))])
    with mpidl.data.ShardWriter("written") as writer:
        writer.append(batch)


def _fleet_loop():
    from mpidl import fleet, nn, optim

    _read()
    model, head = (nn.Model([nn.Dense(2)], (3,), mpidl.create_ops("numpy")) for _ in range(2))
    fleet.init("allreduce")
    others = {"head": fleet.distributed_optimizer(optim.SGD(head.parameters, head.ops), head)}
    sgd = optim.SGD(model.parameters, model.ops)
    optimizer = fleet.distributed_optimizer(sgd, model, others=others)
    optimizer.save("loop")
    assert optimizer.resume("loop") is not None


def _save_and_load():
    from mpidl import nn

    model = nn.Model([nn.Dense(2)], (3,), mpidl.create_ops("numpy"))
    scaling = mpidl.Normalization.from_dataset(model, "data/train")
    mpidl.save_model("model.h5", model, scaling, loss=nn.CrossEntropy(model.ops))
    mpidl.load_model("model.h5")(_samples()[0])


def _torch_loop():
    import torch

    import mpidl.torch as hvd

    model = torch.nn.Linear(3, 2)
    for x, y in hvd.Shards("data/train", 16):
        hvd.State("loop", model=model).commit()
        assert hvd.State("loop", model=model).restore()
        hvd.save_model("saved", model, x, y.long())
        break


def _fit_module():
    import torch

    mpidl.fit("data", model=torch.nn.Linear(3, 2), **QUIET)


def _custom_job():
    """A dataset that reads encrypted shards, and a callback that saves a result."""
    Path("job.py").write_text((Path(__file__).parent / "job.py").read_text())
    job = runpy.run_path("job.py")
    rows, callbacks = job["Rows"](), [job["Saver"]()]
    # A site's policy and signatures cannot be applied to a dataset that opens its own files
    with raises(MpidlError) if "MPIDL_SECURITY" in os.environ else nullcontext():
        mpidl.fit(rows, model="job.py:Net", callbacks=callbacks, test=None, **QUIET)


ENTRY_POINTS = {
    "fit": Use(_fit),
    "load Run.predict Run.predict_proba Run.predictor": Use(
        lambda: mpidl.load("run").predict(_samples()[0])
    ),
    "Run.evaluate": Use(lambda: mpidl.load("run").evaluate("data/test")),
    "Run.gradient": Use(lambda: mpidl.load("run").gradient(_samples()[0], np.ones((40, 2)))),
    "load_model TrainedModel": Use(lambda: mpidl.load_model("run")(_samples()[0])),
    "save_model Normalization": Use(_save_and_load),
    "Run.fit": Use(_continue),
    "Run.save": Use(lambda: mpidl.load("run").save("copy"), False),
    "Predictor": Use(lambda: mpidl.Predictor("run")),
    "Trainer load_config Config": Use(_train),
    "Reader": Use(_read),
    "fleet": Use(_fleet_loop),
    "ShardWriter": Use(_write_shards),
}
TORCH_ENTRY_POINTS = {
    "torch.State torch.Shards torch.save_model torch.elastic": Use(_torch_loop),
    "Run.module Run.to_torch": Use(_fit_module),
    "step": Use(_custom_job),
}
# These work in memory, or with files of settings and metrics
OTHER_ENTRY_POINTS = {
    *("InferenceClient", "ModelParallel", "ModelParallelStep"),
    *("Context", "DividedStep", "Division", "MpidlError", "ONNX_CONVERTERS", "ParallelConfig"),
    *("PIPELINE_SCHEDULES", "Run", "StepBatch", "StepOptions", "TrainingStep", "best_interval"),
    *("build_onnx", "create_ops", "describe_onnx", "distributed", "init", "nn", "optim"),
    *("collectives", "data", "errors", "log_metrics", "parameter_array", "simulate_pipeline"),
    "Run.baselines",
    *("Run.classes", "Run.metrics", "Run.plot", "Run.settings", "Run.test_metrics"),
}
