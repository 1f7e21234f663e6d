"""Each gradient compressor with its defaults, and without error feedback."""

from _common import report
from _runs import train

small = "model.hidden=[96,96] train.epochs=1 sync.compression.name"
names = "fp16", "bf16", "int8", "sign", "topk", "powersgd"
report(
    **{name: train(f"{small}={name}") for name in names},
    plain=train(f"{small}=topk sync.compression.ratio=0.1 sync.compression.error_feedback=false"),
)
