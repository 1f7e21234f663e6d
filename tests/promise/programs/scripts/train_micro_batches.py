"""Gradient accumulation, with a short last batch, clipping and ZeRO."""

from _common import report
from _runs import train

report(
    counts=[train(f"train.micro_batches={count} train.global_batch=20") for count in (1, 2, 8)],
    clipped=train("train.micro_batches=4 optim.clip_norm=0.1"),
    zero=train("train.micro_batches=4 sync.strategy=zero sync.stage=2 optim.name=adamw"),
)
