"""Fine-tunes tiny Hugging Face models."""

from copy import deepcopy

import pytest

from mpidl.cli.main import main
from mpidl.config import load_config
from mpidl.train.trainer import Trainer
from tests.support.training.trainer import Recorder

torch, transformers, peft = map(pytest.importorskip, ("torch", "transformers", "peft"))
STEPS, LR = 3, 0.1
PLAIN = (
    *("optim.name=sgd", f"optim.lr={LR}", "optim.weight_decay=0"),
    *("optim.schedule=constant", "optim.warmup_epochs=0", "optim.clip_norm=0", "train.output=run"),
    f"train.epochs={STEPS}",
)


def run(command, status=0):
    assert main(command.split()) == status


def start(*settings):
    recorder = Recorder()
    trainer = Trainer(load_config("run.toml", [*PLAIN, *settings]), observers=[recorder])
    trainer.prepare(overwrite=True)
    return trainer, recorder


def load_reference(auto, module, lora, **options):
    """Load the base with transformers, and give it the run's initial adapters and head."""
    model = getattr(transformers, auto).from_pretrained("base", **options)
    if lora:
        model = peft.get_peft_model(model, deepcopy(module.model.peft_config["default"]))
    initial = module.model.state_dict()
    new = ("lora_", "classifier", "pooler", "score")
    model.load_state_dict({k: v for k, v in initial.items() if any(n in k for n in new)}, False)
    return model
