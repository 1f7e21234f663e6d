"""`mpidl doctor --gpu` for PyTorch modules: runs `mpidl check` on a small module."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mpidl
from mpidl.base.accelerator import gpus
from mpidl.base.log import route_messages
from mpidl.base.usercode.allowed import agreed
from mpidl.check.job import check_job
from mpidl.cluster.doctor.finding import Finding
from mpidl.comm.context import Context
from mpidl.config.load import build_config
from mpidl.errors import MpidlError

SAMPLE = Path(__file__).parent / "pytorch" / "sample.py"
REPORT = "attach this output to a bug report"
STEPS = 3
VARIANTS: dict[str, dict[str, dict[str, Any]]] = {
    "float32": {},
    "bfloat16": {"train": {"precision": "bfloat16"}},
    "ZeRO 3": {"sync": {"strategy": "zero", "stage": 3, "bucket_mib": 0.001}},
}


def examine_device(context: Context) -> list[Finding]:
    """Train a module on each rank's GPU, and compare it with plain PyTorch. Collective."""
    import torch

    system = f"Python {platform.python_version()}, {platform.system()} {platform.machine()}"
    build = f"{torch.__version__} for {gpus.built_for()}, {context.size} rank(s)"
    findings = [Finding("mpidl", f"{mpidl.__version__}, {system}"), Finding("PyTorch", build)]
    messages: list[str] = []
    for name, sections in VARIANTS.items():
        with route_messages(messages.append):
            findings += _check_variant(name, sections, context)
    device = gpus.current_gpu()
    local = "none" if device is None else gpus.describe_device(device)
    devices = context.allgather_object(local, str)
    warnings = (text for text in dict.fromkeys(messages) if text.startswith("warning"))
    findings.insert(2, Finding("devices", "; ".join(dict.fromkeys(devices))))
    return [*findings, *(Finding("run", text, "note") for text in warnings)]


def _check_variant(
    name: str, sections: dict[str, dict[str, Any]], context: Context
) -> Iterator[Finding]:
    tree: dict[str, dict[str, Any]] = {
        "data": {
            "train": f"{SAMPLE}:RandomImages",
            "validation": f"{SAMPLE}:HeldOutImages",
            "workers": 0,
        },
        "model": {"name": f"{SAMPLE}:Network"},
        "optim": {"name": "adamw"},
        "train": {"global_batch": 4 * context.size, "output": "doctor"},
        "backend": {"name": "torch"},
    }
    tree |= {key: tree.get(key, {}) | settings for key, settings in sections.items()}
    try:
        with context.fail_together("preparing the test"), agreed():
            config = build_config(tree, "mpidl doctor")
        report = check_job(config, context, steps=STEPS)
    except MpidlError as error:
        if not error.agreed:
            raise
        yield Finding(name, error.what, "problem", error.remedy or REPORT)
        return
    if report.transport:
        yield Finding(name, f"gradients: {report.transport}")
    for row in report.rows:
        result = row.finding
        if result.status == "failed" or result.inconclusive:
            yield Finding(name, f"not {row.title}: {result.detail}", "problem", REPORT)
        elif result.status == "passed":
            yield Finding(name, f"{row.title}: {result.detail}")
