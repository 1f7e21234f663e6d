"""Published GPU scaling results, with the inputs that `mpidl plan` needs to predict them.

docs/evidence/tables.md credits the sources. Gradient sizes follow from parameter counts.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

# GB/s from one GPU to the others of its node, in each direction
PCIE_3, NVLINK_V100, NVLINK_A100 = 12.0, 150.0, 300.0
# MB of float32 gradients
RESNET_50, BERT_BASE, BERT_LARGE = 102.0, 440.0, 1340.0


@dataclass(frozen=True)
class Site:
    """The publisher of a run, and its hardware.

    Attributes:
        source: Runs with the same source are omitted from the fit together.
        gpus: GPUs per node.
        gbit: Link speed of a node, in Gbit/s.
        gpu_link: Link speed between the GPUs of a node, in GB/s.
    """

    source: str
    gpus: int
    gbit: float
    gpu_link: float


@dataclass(frozen=True)
class Run:
    """A published run.

    Attributes:
        megabytes: Size of the gradients as they are sent.
        compute: Seconds per step on one GPU, from the throughput of the baseline.
        ranks: Number of GPUs.
        baseline: Number of GPUs that the efficiency is relative to.
        efficiency: Published throughput per GPU, in percent of the baseline's.
        small_runs: Seconds per step by number of GPUs, on one and two nodes; empty unless the
            source has both, and the run is larger.
        baseline_batch: Samples per GPU and step of the baseline, as a multiple of the run's.
        overlap: Whether communication overlaps with the backward pass.
        zero_stage: 3 for FSDP.
        bucket_mb: Bucket size. The default is that of PyTorch's DDP and of `mpidl plan`, 25 MiB.
    """

    site: Site
    model: str
    megabytes: float
    compute: float
    ranks: int
    baseline: int
    efficiency: float
    small_runs: dict[int, float] = field(default_factory=dict)
    baseline_batch: float = 1.0
    overlap: bool = True
    zero_stage: int = 0
    bucket_mb: float = 26.2


def from_speeds(
    site: Site, model: str, megabytes: float, batch: int, speeds: dict[int, float], **options: Any
) -> Run:
    """Return the largest run of a table of throughputs, relative to the smallest.

    Args:
        batch: Samples per GPU and step of the largest run. The times of the smaller runs are scaled
            to this batch size.
        speeds: Total samples per second by number of GPUs.
    """
    seconds = {ranks: batch * ranks / speed for ranks, speed in speeds.items()}
    first, last = min(seconds), max(seconds)
    small = {ranks: time for ranks, time in seconds.items() if ranks <= 2 * site.gpus}
    efficiency = 100 * seconds[first] / seconds[last]
    run = Run(site, model, megabytes, seconds[first], last, first, efficiency, **options)
    return replace(run, small_runs=small) if 2 * site.gpus in small and last not in small else run


GOYAL = Site("Goyal et al.", 8, 50, PCIE_3)
AKIBA = Site("Akiba et al.", 8, 56, PCIE_3)
HOROVOD = Site("Horovod", 4, 25, PCIE_3)
DLPERF = Site("DLPerf", 8, 100, NVLINK_V100)
DGX_A100 = Site("NVIDIA", 8, 1600, NVLINK_A100)
DGX_2H = Site("NVIDIA", 16, 800, NVLINK_V100)
MOSAIC = Site("MosaicML", 8, 1600, NVLINK_A100)
PYTORCH = Site("PyTorch", 8, 400, NVLINK_V100)
PADDLE = Site("PaddlePaddle", 8, 100, NVLINK_V100)

# The runs that were known when the model was designed. The constants are fitted to them.
# fmt: off
DEVELOPMENT = (
    # Speeds of one P100 are from TensorFlow's benchmarks (2017), and Horovod's for ResNet-101.
    Run(GOYAL, "ResNet-50", RESNET_50, 32 / 195, 256, 8, 90),
    Run(AKIBA, "ResNet-50", RESNET_50 / 2, 32 / 195, 1024, 8, 80, overlap=False),
    Run(HOROVOD, "Inception V3", 95, 64 / 142, 128, 1, 90),
    Run(HOROVOD, "ResNet-101", 178, 64 * 16 / 1656.82, 128, 1, 90),
    Run(HOROVOD, "VGG-16", 553, 64 / 154, 128, 1, 79),
    Run(HOROVOD, "Inception V3", 95, 64 / 142, 512, 1, 90),
    Run(HOROVOD, "ResNet-101", 178, 64 * 16 / 1656.82, 512, 1, 90),
    Run(HOROVOD, "VGG-16", 553, 64 / 154, 512, 1, 68),
    from_speeds(DLPERF, "ResNet-50, PyTorch", RESNET_50, 128,
                {1: 367.29, 8: 2887.65, 16: 5716.79, 32: 10917.09}),
    from_speeds(DLPERF, "ResNet-50, PyTorch, AMP", RESNET_50, 256,
                {1: 802.9, 8: 6154.66, 16: 11991.94, 32: 22551.16}),
    from_speeds(DLPERF, "ResNet-50, MXNet", RESNET_50, 128,
                {1: 392.24, 8: 3006.98, 16: 5758.49, 32: 11331.93}),
    from_speeds(DLPERF, "BERT-base, PyTorch", BERT_BASE, 32,
                {1: 119.6, 8: 921.32, 16: 1499.4, 32: 2885.81}),
    from_speeds(DLPERF, "BERT-base, TensorFlow", BERT_BASE, 48,
                {1: 112.76, 8: 855.45, 16: 1576.88, 32: 3089.74}),
    # NVIDIA keeps the global batch constant by gradient accumulation. Its code sends float16 with
    # mixed precision, and starts the all-reduce after the backward pass if it accumulates.
    from_speeds(DGX_A100, "BERT-large, A100, TF32", BERT_LARGE, 2 * 176,
                {8: 2062.98, 16: 4084.76, 256: 59569.77}, baseline_batch=32, overlap=False),
    from_speeds(DGX_A100, "BERT-large, A100, mixed", BERT_LARGE / 2, 312,
                {8: 3803.82, 16: 7551.37, 256: 110280.73}, baseline_batch=32),
    from_speeds(DGX_2H, "BERT-large, V100", BERT_LARGE, 4 * 32,
                {16: 841.72, 512: 20094.14}, baseline_batch=32, overlap=False),
    from_speeds(DGX_2H, "BERT-large, V100, mixed", BERT_LARGE / 2, 2 * 60,
                {16: 3528.51, 512: 84223.16}, baseline_batch=32, overlap=False),
    # MosaicML counts tokens, and sends bfloat16. FSDP communicates in every micro-batch, with one
    # bucket for each transformer block and one for the embedding.
    from_speeds(MOSAIC, "MPT-125M, FSDP", 251, 26 * 2048,
                {8: 1090678, 16: 2088560, 128: 15863837}, zero_stage=3, bucket_mb=251 / 13),
    from_speeds(MOSAIC, "MPT-1B, FSDP", 2632, 10 * 2048,
                {8: 154171, 16: 305372, 128: 2386897}, zero_stage=3, bucket_mb=2632 / 25),
)

# The runs that were looked up after the model and its constants were fixed. Never fit to them.
BLIND = (
    # PyTorch lists the samples per second of one GPU.
    from_speeds(PYTORCH, "ResNet-50", RESNET_50, 32,
                {1: 329, 8: 8 * 296, 16: 16 * 294, 64: 64 * 284}),
    from_speeds(PYTORCH, "ResNet-50", RESNET_50, 32, {1: 329, 16: 16 * 306}),
    from_speeds(PYTORCH, "ResNet-101", 178, 32, {1: 197, 16: 16 * 178}),
    from_speeds(PYTORCH, "ResNeXt-50", 100, 32, {1: 220, 16: 16 * 203}),
    from_speeds(PYTORCH, "ResNeXt-101", 355, 32, {1: 77, 16: 16 * 71}),
    *(
        from_speeds(PADDLE, f"ResNet-50, {name}", RESNET_50, 256, {1: one_gpu, 32: four_nodes})
        for name, one_gpu, four_nodes in (
            ("Paddle", 393.561, 10984.436),
            ("TensorFlow", 415.786, 12671.9),
            ("PyTorch", 370.194, 10523.32),
            ("Paddle, AMP", 1438.518, 39972.131),
            ("TensorFlow, AMP", 1218.82, 33317.67),
            ("PyTorch, AMP", 790.033, 21259.81),
        )
    ),
    *(
        from_speeds(PADDLE, f"ResNet-50, Fleet, {precision}, batch {batch}", RESNET_50, batch,
                    dict(zip((8, 16, 32), speeds, strict=True)))
        for precision, batch, *speeds in (
            ("FP32", 32, 2488.49, 4629.71, 9093.41),
            ("FP32", 64, 2643.75, 5325.44, 10536.83),
            ("FP32", 128, 2797.31, 5635.98, 11261.72),
            ("AMP", 32, 4467.82, 8628.19, 16970.01),
            ("AMP", 64, 6148.98, 12071.29, 23682.78),
            ("AMP", 128, 7324.31, 14342.03, 28397.43),
            ("AMP", 256, 8166.11, 16189.79, 32366.39),
        )
    ),
)
# fmt: on
