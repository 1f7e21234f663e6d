"""Counts of a traced step, and a cost model that estimates its time. Nothing here is measured."""

from typing import NamedTuple

GAP = 2.5e-6  # seconds from one node of a graph to the next
NOT_LAUNCHES = ("host", "wait", "graph", "nccl")


class Gpu(NamedTuple):
    """The assumed sustained rates of a GPU.

    Attributes:
        terabytes: Memory bandwidth in TB/s.
        teraflops: TFLOP/s by route: the library's matmuls, and mpidl's kernels in full waves.
    """

    architecture: int
    sms: int
    gigahertz: float
    terabytes: float
    teraflops: dict[str, float]


GPUS = {
    "V100": Gpu(70, 80, 1.53, 0.80, {"half": 90, "tf32": 14, "fp32": 14}),
    "A100": Gpu(
        80, 108, 1.41, 1.70, {"half": 235, "tf32": 115, "fp32": 18, "conv": 205, "flash": 175}
    ),
    "H100": Gpu(
        90, 132, 1.75, 2.85, {"half": 640, "tf32": 300, "fp32": 50, "conv": 390, "flash": 300}
    ),
}
TILE_RATES = {128: 1.0, 64: 0.85, 32: 0.6}  # by the columns of a convolution's tiles


def count(step):
    """Return the exact counts of a step's events."""
    launches = [event for event in step if event["route"] not in NOT_LAUNCHES]
    return {
        "launches": len(launches),
        "eager": sum(not event["captured"] for event in launches),
        "graphs": sum("graph" in event for event in step),
        "waits": sum(event["route"] == "wait" for event in step),
        "nccl": sum(event["route"] == "nccl" for event in step),
        "host_bytes": sum(event["bytes"] for event in step if event["route"] == "host"),
        "bytes": sum(event["bytes"] for event in launches),
        "cupy_bytes": sum(event["bytes"] for event in launches if event["route"] == "cupy"),
    }


def _round_up(number, unit):
    return -(-number // unit) * unit


def _count_flops(event):
    """Return the route of a launch, and the FLOPs that its tiles execute."""
    name, g, args = event["name"], event.get("g"), event.get("args", {})
    if g and name.startswith("conv_"):
        pixels, taps = g["n"] * g["od"] * g["oh"] * g["ow"], g["kd"] * g["kh"] * g["kw"]
        m, n, k = {
            "conv_forward": (pixels, g["outputs"], taps * g["c"]),
            "conv_input_gradient": (pixels, g["c"], taps * g["outputs"]),
            "conv_weight_gradient": (taps * g["c"], g["outputs"], pixels),
        }[name]
        tiled = _round_up(m, 128) * _round_up(n, args["width"]) * _round_up(k, 64 // event["item"])
        return "conv", 2 * tiled
    if g and name.startswith("attention"):
        matmul = 2 * g["n"] * g["heads"] * g["tq"] * g["tk"] * g["dim"] / (1 + args["causal"])
        flops = matmul * (4 if name.endswith("_kv") else 3 if name.endswith("_q") else 2)
        edge = _round_up(g["tq"], 128) / g["tq"] * (1 + 128 / g["tk"] * args["causal"])
        return ("flash", flops * edge) if "flash" in name else ("scalar", flops)
    return event["route"], event.get("flops", 0)


def estimate(event, gpu):
    """Estimate the seconds of a launch: the longer of its memory traffic and its arithmetic."""
    route, flops = _count_flops(event)
    if route in NOT_LAUNCHES:
        return 0.0
    busy, hertz = 0.0, gpu.gigahertz * 1e9
    if route in ("conv", "flash"):
        args = event["args"]
        rate = gpu.teraflops[route] * TILE_RATES[args.get("width", 128)]
        rate *= 1 if args.get("packed", 1) else 0.3
        rate /= 1 if event["item"] == 2 else 6 if args["exact"] else 2.4
        fullest = _round_up(event["blocks"], gpu.sms) / event["blocks"]
        busy = flops / rate / 1e12 * fullest
    elif route in gpu.teraflops:
        busy = flops / gpu.teraflops[route] / 1e12
    elif route == "scalar":  # at least one shared-memory load for each multiply-add
        busy = flops / 2 * 1.5 / (32 * gpu.sms * hertz)
    elif route == "cupy":  # one element per thread; about one block starts per clock
        busy = event["blocks"] / hertz
    elif event["name"] in ("softmax_cross_entropy", "padded_cross_entropy"):  # a warp for each row
        busy = event["args"]["rows"] * 600 / (4 * gpu.sms * hertz)
    return max(event["bytes"] / gpu.terabytes / 1e12, busy) + GAP
