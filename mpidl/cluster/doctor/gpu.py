"""`mpidl doctor --gpu`: rerun the self-test on each GPU of this machine."""

from __future__ import annotations

from mpidl.backend.cuda.checks.fast_paths import FAST_PATHS
from mpidl.backend.cuda.checks.verdict import GpuVerdict, TrialResult
from mpidl.backend.select import explain, find_problem
from mpidl.cluster.doctor.examine import check_cuda_versions, check_gpu
from mpidl.cluster.doctor.finding import Finding
from mpidl.errors import BackendError


def examine_gpus(*, is_required: bool = True) -> list[Finding]:
    """Run the self-test of the CUDA kernels on each GPU in turn.

    Args:
        is_required: Whether it is a problem if CuPy cannot use a GPU.
    """
    problem = find_problem()
    if problem is not None and is_required:
        modules = [finding for finding in check_gpu() if finding.name == "GPU for modules"]
        return [*modules, Finding("GPU", problem.what, "problem", problem.remedy)]
    if problem is not None:
        return [Finding("built-in models", f"no GPU: {problem.what}", "note", problem.remedy)]
    from cupy.cuda import runtime

    lines = [line for device in range(runtime.getDeviceCount()) for line in _examine(device)]
    return [*check_cuda_versions(), *lines]


def _examine(device: int) -> list[Finding]:
    from mpidl.backend.cuda.checks.prove import prove

    try:
        verdict = prove(device, again=True)
    except (BackendError, RuntimeError) as error:
        what, remedy = explain(error)
        return [Finding(f"GPU {device}", what, "problem", remedy)]
    return [Finding(f"GPU {device}", verdict.gpu), *describe(verdict)]


def describe(verdict: GpuVerdict) -> list[Finding]:
    """Convert GPU self-test results to report lines. All passing kernels share one line."""
    # For each subject: a variant that has failed, else the one that was timed
    ordered = sorted(verdict.findings, key=lambda trial: (bool(trial.reason), trial.seconds))
    telling = {trial.subject: trial for trial in (*verdict.findings, *ordered)}.values()
    kernels = [trial for trial in telling if trial.name.startswith("kernel ")]
    sound = [trial for trial in kernels if not trial.reason]
    agree = f"{len(sound)} of {len(kernels)} agree with plain NumPy"
    lines = [Finding("kernels", agree)] if kernels else []
    for trial in telling:
        if trial.name.startswith("way "):
            lines.append(_describe_fast_path(trial.subject.removeprefix("way "), trial))
        elif trial.reason:
            advice = "a model that needs it cannot use this GPU; another driver or CuPy may help"
            lines.append(Finding(trial.name, trial.reason, "problem", advice))
        elif not trial.name.startswith("kernel "):
            lines.append(Finding(trial.subject, "agree with plain NumPy"))
    return lines


def _describe_fast_path(name: str, trial: TrialResult) -> Finding:
    path = FAST_PATHS[name]
    if trial.reason:
        return Finding(
            trial.name.removeprefix("way "), trial.reason, "note", f"fallback: {path.instead}"
        )
    if not trial.seconds:
        return Finding(name, f"{path.meaning}: agree with plain NumPy")
    times = f"{trial.seconds * 1e3:.3g} ms; {path.instead}: {trial.without * 1e3:.3g} ms"
    return Finding(name, f"{path.meaning}: {times}")
