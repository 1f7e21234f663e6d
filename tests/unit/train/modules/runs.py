"""Trains small runs of PyTorch modules and custom losses, on any number of ranks."""

from mpidl import checkpoint as ckpt
from mpidl.base.log import route_messages
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.train.state.kept_choices import follow_checkpoint
from mpidl.train.trainer import Trainer


def store(folder, context, arrays):
    """Write a dataset; the field "label" is its label and all others are features."""
    source = Source(len(arrays["label"]), lambda a, b: {n: v[a:b] for n, v in arrays.items()})
    write_dataset(source, folder, WriteOptions(1), context, lambda count: None)
    return str(folder)


def train(output, context, *, resume=False, say=lambda text: None, **sections):
    """Train with plain SGD and return the last checkpoint."""
    sections["optim"] = {"lr": 0.1, "schedule": "constant"} | sections.get("optim", {})
    sections["train"] = {"global_batch": 16, "output": str(output)} | sections.get("train", {})
    with route_messages(say):
        config = follow_checkpoint(build_config(sections, "test"), context, resumes=resume)
    trainer = Trainer(config, context, say=say, observers=[])
    try:
        trainer.prepare(resume=resume)
        trainer.run()
    finally:
        trainer.close()
    context.comm.Barrier()
    return ckpt.list_checkpoints(output / "checkpoints")[0]
