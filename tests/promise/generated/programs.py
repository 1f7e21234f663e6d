"""Draws a program from a seed: it writes the inputs, and lists the commands and calls."""

import json
import shutil
from pathlib import Path
from random import Random
from typing import NamedTuple

import numpy as np

from tests.jobs.sweep import cases
from tests.jobs.sweep.runs import toml
from tests.promise.generated import edits, files, jobs, loops
from tests.roundtrip.truth import weighted

# These need keys or other launchers, or their results depend on timing.
OMITTED = "fault", "channel", "sealed", "audit", "shares", "workers"
MODELS = {"built-in": "mlp", "module": "probes.py:Net", "step": "probes.py:Step"}


class Step(NamedTuple):
    """The arguments of `mpidl`, a function of rank.py with its argument, or a command.

    Attributes:
        compares_results: If false, the step must only succeed.
    """

    words: list
    ranks: int = 1
    compares_results: bool = True

    @property
    def is_command(self):
        return self.words[0] in ("python", "bash")

    @property
    def has_dependents(self):
        if self.words[0] == "train":
            return self.compares_results
        return self.words[0] in ("shard", "index", "read", "init", "fit")

    def __str__(self):
        return f"[{self.ranks}] {' '.join(self.words)}"


def draw_program(seed):
    """Write the inputs of a program into the working directory, and return its steps."""
    return FAMILIES[find_family(seed)](Random(seed))


def find_family(seed):
    return {3: "loops", 6: "submit", 9: "init"}.get(seed % 10, "commands")


def draw_loops(rng):
    shutil.copy(loops.__file__, ".")
    return [
        Step(["python", "loops.py", kind, str(rng.randrange(1 << 30))], rng.choice((1, 2, 2, 3)))
        for kind in rng.sample([*loops.KINDS], 2)
    ]


def draw_submit(rng):
    return [Step(jobs.draw_job(rng))]


def draw_init(rng):
    """Return `init` and edited runs. What `init` writes may change, so they must only succeed."""
    shutil.copy(Path(__file__).with_name("probes.py"), ".")
    commands = [
        write_configuration(edits.EARLIER).words,
        ["init", "data", "--out", "init.toml"],
        *map(edits.write_command, rng.sample(edits.EDITS, 6)),
    ]
    shard = Step(["shard", *edits.draw_table(rng), "--out", "data"])
    return [shard, *(Step(words, compares_results=False) for words in commands)]


def draw_commands(rng):
    draw = weighted(
        rng, (12, files.draw_arrays), (5, files.draw_table), (1, files.draw_hdf5_layout), (3, None)
    )
    if draw is None:
        return draw_sweep(rng)
    shutil.copy(Path(__file__).with_name("probes.py"), ".")
    inputs = draw(rng)
    ranks = rng.choice((1, 1, 1, 2, 3))
    kind = rng.choice([*MODELS])
    command = "index" if inputs.can_index else "shard"
    options = inputs.options
    if command == "shard" and "--split" not in options and rng.random() < 0.6:
        options = [*options, "--split", "0.7,0.3"]
    train, held_out = ("data/train", "data/test") if "--split" in options else ("data", "data")
    steps = [
        Step(["look", *inputs.paths[: rng.choice((1, 1, None))]]),
        Step([command, *inputs.paths, *options, "--out", "data"], rng.choice((1, ranks))),
        Step(["read", "data"]),
        draw_training(rng, kind, inputs, train, held_out)._replace(ranks=ranks),
        Step(["evaluate", "run", "--data", held_out], rng.choice((1, ranks))),
    ]
    sources = [[held_out]]
    if kind != "step" or not inputs.is_table:  # a custom step would get the cells as strings
        sources.append(inputs.paths)
    if kind == "step" or "--frames" not in options:  # other models cut windows from any file
        sources.append([f"read-{Path(held_out).name}.npz"])  # the dataset's finished samples
    for number, paths in enumerate(rng.sample(sources, 2)):
        out = f"predicted{number}{rng.choice(('.npz', '.npz', '.h5', '.jsonl'))}"
        steps.append(Step(["predict", "run", *paths, "--out", out], rng.choice((1, ranks))))
    return steps


def draw_training(rng, kind, inputs, train, held_out):
    model = {"name": MODELS[kind]}
    if kind == "module" and inputs.axes > 2 and rng.random() < 0.5:
        model["axes"] = inputs.axes
    settings = {"train": {"epochs": 2, "global_batch": 12}, "optim": {"name": "sgd", "lr": 0.02}}
    if rng.random() < 0.4:
        settings["train"]["micro_batches"] = rng.choice((1, 2, 4, 4, 8))
    if rng.random() < 0.2:
        settings["train"]["validate_every"] = 1
        settings["optim"] |= {"schedule": "plateau", "plateau": {"patience": 0, "threshold": 0.9}}
    if rng.random() < 0.5:
        settings["data"] = {"train": train, "validation": held_out}
        settings["train"]["output"] = "run"
        return write_configuration(settings | {"model": model})
    arguments = {"x": train, "validation": held_out}
    if inputs.label and kind != "step" and rng.random() < 0.3:
        arguments = {"x": inputs.paths[0], "y": inputs.label, "missing": "mean"}
    if kind == "built-in":  # `fit` chooses the model and the optimizer
        return Step(["fit", json.dumps(arguments | {"epochs": 1})])
    return Step(["fit", json.dumps(arguments | settings | {"model": model})])


def write_configuration(settings):
    Path("run.toml").write_text("".join(f"{k} = {toml(v)}\n" for k, v in settings.items()))
    return Step(["train", "run.toml"])


def draw_sweep(rng):
    """Return the steps of a run of the sweep of settings."""
    from tests.jobs.sweep.reference import arrays  # imports PyTorch

    while True:
        case = cases.without(cases.draw(rng.randrange(1 << 30)), *OMITTED) | {"data": "shards"}
        if case["strategy"] not in cases.ASYNCHRONOUS and not cases.expect_conflicts(case)[0]:
            break
    shutil.copy(Path(cases.__file__).with_name("sweep_models.py"), ".")
    settings = cases.settings(case) | {"train.output": "run"}
    steps = []
    for split in cases.SIZES:
        if folder := settings.get(f"data.{split}"):
            np.savez(split, **arrays(case, split))
            label = ["--label", "y"] * (case["task"] != "language_model")
            steps.append(Step(["shard", f"{split}.npz", "--feature", "x", *label, "--out", folder]))
    ranks = rng.randint(1, case["ranks"])
    return [
        *steps,
        write_configuration(settings)._replace(ranks=case["ranks"]),
        Step(["evaluate", "run"], ranks),
        Step(["predict", "run", "validation.npz", "--out", "predicted.npz"], ranks),
    ]


FAMILIES = {
    "commands": draw_commands,
    "loops": draw_loops,
    "submit": draw_submit,
    "init": draw_init,
}
