"""Whether models of timm, torchvision, neuraloperator and transformers train exactly on 2 ranks.

    mpirun -n 2 python scripts/bench/libraries.py             # all installed libraries
    mpirun -n 2 python scripts/bench/libraries.py densenet    # models with this in their name

Each model, with random weights and tiny inputs, goes through `mpidl check` and through a
`use_all_ranks` loop that is compared with the same loop in one process. The exit status is 1 if
anything does not pass.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch

import mpidl.torch as hvd
from mpidl.check.compare import ROUNDING, compare_with_reference
from mpidl.check.equivalence import CONCLUSIVE
from mpidl.check.findings import format_table
from mpidl.check.job import check_job
from mpidl.check.pytorch.randomness import FixedRandomness
from mpidl.check.pytorch.tensors import copy_buffers, copy_from_host, copy_to_host
from mpidl.check.steps import RecordedStep, StepInput
from mpidl.comm.context import Context, init
from mpidl.config import load_on_root
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.errors import MpidlError
from mpidl.report.table import markdown_table

BATCH, STEPS, CLASSES, TOKENS, LR = 16, 3, 4, 32, 1e-3
TEXT = {"vocab_size": TOKENS, "num_labels": CLASSES, "pad_token_id": 0}
LAYERS = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
MODELS: dict[str, dict[str, Any]] = {
    "timm/densenet121": {},
    "timm/efficientnet_b0": {"drop_rate": 0.2, "drop_path_rate": 0.1},
    "timm/mobilenetv3_small_050": {},
    "timm/regnety_002": {},
    "timm/ghostnet_050": {},
    "timm/mobilevit_xxs": {},
    "timm/convnext_atto": {"drop_path_rate": 0.1},
    "timm/vit_tiny_patch16_224": {"img_size": 32, "depth": 2},
    "timm/edgenext_xx_small": {},
    "torchvision/resnet18": {},
    "torchvision/mobilenet_v2": {"width_mult": 0.5},
    "torchvision/shufflenet_v2_x0_5": {},
    "torchvision/squeezenet1_1": {},
    "torchvision/mnasnet0_5": {},
    "torchvision/SwinTransformer": {
        "patch_size": [4, 4],
        "embed_dim": 16,
        "depths": [2, 2],
        "num_heads": [2, 4],
        "window_size": [4, 4],
    },
    "neuralop/FNO": {"n_modes": (8, 8), "in_channels": 3, "out_channels": 1, "hidden_channels": 8},
    "transformers/bert": TEXT | LAYERS | {"intermediate_size": 64},
    "transformers/gpt2": TEXT | LAYERS | {"bos_token_id": 1, "eos_token_id": 1},
    "transformers/llama": TEXT | LAYERS | {"intermediate_size": 64},
}
CONFIG = """
data = {{train = "{data}", validation = "{data}"}}
model = {{name = "{script}:make_model", family = "{name}"}}
optim = {{name = "adamw", lr = {lr}, weight_decay = 0.01}}
train = {{global_batch = {batch}, micro_batches = 1, output = "{folder}/run"}}
"""


class Logits(torch.nn.Module):
    """Returns only the logits of a transformers model."""

    def __init__(self, inner: Any) -> None:
        super().__init__()
        self.inner = inner

    def forward(self, tokens: Any) -> Any:
        return self.inner(tokens).logits


def make_model(family: str) -> Any:
    library, _, name = family.partition("/")
    options = MODELS[family]
    if library == "timm":
        import timm

        return timm.create_model(name, num_classes=CLASSES, **options)
    if library == "torchvision":
        from torchvision import models

        return getattr(models, name)(num_classes=CLASSES, **options)
    if library == "neuralop":
        from neuralop.models import FNO

        return FNO(**options)
    from transformers import AutoConfig, AutoModelForSequenceClassification

    config = AutoConfig.for_model(name, **options)
    return Logits(AutoModelForSequenceClassification.from_config(config))


def make_samples(family: str) -> dict[str, Any]:
    """Return inputs and labels, with channels last."""
    rng, count = np.random.default_rng(0), BATCH * STEPS
    labels = np.arange(count) % CLASSES
    if family.startswith("transformers"):
        return {"x": rng.integers(1, TOKENS, (count, 12)), "label": labels}
    images = rng.standard_normal((count, 32, 32, 3), np.float32)
    if family.startswith("neuralop"):
        return {"x": images, "label": images[..., :1].cumsum(1)}
    return {"x": images, "label": labels}


def check_run(family: str, folder: Path, context: Context) -> dict[str, str]:
    """Return the status of each row of `mpidl check`."""
    arrays, data, path = make_samples(family), folder / "data", folder / "run.toml"
    source = Source(BATCH * STEPS, lambda low, high: {k: v[low:high] for k, v in arrays.items()})
    write_dataset(source, data, WriteOptions(2, overwrite=True), context, lambda count: None)
    names = {"data": data, "script": Path(__file__).absolute(), "name": family, "folder": folder}
    text = CONFIG.format(lr=LR, batch=BATCH, **names)
    context.on_root(lambda: path.write_text(text), "writing the configuration")
    # Token ids are stored as a plain integer field, which must not be normalized.
    plain = ("data.mean=0", "data.std=1") if family.startswith("transformers") else ()
    report = check_job(*load_on_root(context, path, plain), steps=STEPS)
    if context.is_root:
        print(f"\n{family}\n{format_table(report.rows)}", file=sys.stderr, flush=True)
    return {row.name: row.finding.status for row in report.rows}


class Loop:
    """A training loop as users write it."""

    def __init__(self, family: str) -> None:
        self.family = family
        tensors = map(torch.from_numpy, make_samples(family).values())
        moved = [tensor.movedim(-1, 1) if tensor.dim() == 4 else tensor for tensor in tensors]
        self.dataset = torch.utils.data.TensorDataset(*moved)

    def replay(self, inputs: Sequence[StepInput]) -> list[RecordedStep]:
        """Train in one process, each step from the given parameters."""
        return self.train(inputs)

    def train(self, inputs: Sequence[StepInput] = ()) -> list[RecordedStep]:
        """Train on all ranks, unless `inputs` are given."""
        torch.manual_seed(0)
        model = make_model(self.family).train()
        named = {name: p for name, p in model.named_parameters() if p.requires_grad}
        optimizer = torch.optim.AdamW(model.parameters(), LR)
        loader = torch.utils.data.DataLoader(self.dataset, BATCH)
        if not inputs:
            loader = hvd.use_all_ranks(model, optimizer, loader, quiet=False)
        steps = []
        for index, (x, y) in zip(range(len(inputs) or STEPS), loader, strict=False):
            for name, values in inputs[index].parameters.items() if inputs else ():
                copy_from_host(values, named[name])
            start = StepInput({n: copy_to_host(p) for n, p in named.items()}, LR, None, 1.0)
            criterion = torch.nn.MSELoss() if y.is_floating_point() else torch.nn.CrossEntropyLoss()
            optimizer.zero_grad()
            with FixedRandomness():
                loss = criterion(model(x), y)
            loss.backward()
            gradients = {
                n: copy_to_host(0 * p if p.grad is None else p.grad) for n, p in named.items()
            }
            optimizer.step()
            mean = loss.detach() if inputs else hvd.allreduce(loss.detach())
            parameters = {n: copy_to_host(p) for n, p in named.items()}
            steps.append(
                RecordedStep(start, mean.item(), gradients, parameters, copy_buffers(model))
            )
        return steps


def check_loop(family: str, context: Context) -> dict[str, str]:
    """Compare a `use_all_ranks` loop with the same loop in one process."""
    loop = Loop(family)
    steps = loop.train()

    def compare() -> dict[str, str]:
        comparison = compare_with_reference(steps, loop, ROUNDING["float32"])
        status = "passed" if comparison.error <= CONCLUSIVE else "not checked"
        if comparison.difference is not None:
            status = comparison.difference.describe()
        print(f"loop: {status}; {comparison.error:.0e}", file=sys.stderr, flush=True)
        return {"loop": status, "loop gradients": f"{comparison.error:.0e}"}

    return context.on_root(compare, "training in one process", dict[str, str])


def main() -> int:
    hvd.init()
    context, rows, failed = init(), [], False
    families = [
        family
        for family in MODELS
        if find_spec(family.partition("/")[0]) and any(w in family for w in sys.argv[1:] or [""])
    ]
    with tempfile.TemporaryDirectory() as local:
        folder = context.bcast_object(Path(local), Path)
        for family in families:
            started = time.process_time()
            try:
                row = check_run(family, folder, context)
            except MpidlError as error:
                if not error.agreed:
                    raise
                row = {"pytorch": str(error).splitlines()[0]}
            row |= check_loop(family, context)
            failed |= any(text != "passed" for key, text in row.items() if key != "loop gradients")
            rows.append({"model": family, **row, "CPU seconds": time.process_time() - started})
        context.barrier()
    if context.is_root:
        print(markdown_table(rows), flush=True)
    context.barrier()
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
