"""Compiles an exported C file, and compares it with the model.

The model may be encrypted, so its source, object file and program exist only in pipes and in
anonymous memory.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from mpidl.adapter.verify.compare import FLOAT32_TOLERANCE, Batch
from mpidl.base.files.memory import create_memory_file
from mpidl.base.log import logger
from mpidl.errors import ConfigError
from mpidl.inference.chain.description import DenseChain
from mpidl.inference.chain.graph import Floats
from mpidl.inference.export.c.fields import arrange_inputs, find_grid
from mpidl.inference.export.c.local import PointGraph
from mpidl.inference.export.c.network import format_list
from mpidl.inference.export.probes import list_probes, read_real_samples
from mpidl.inference.export.verify import HALF_TOLERANCE, computes_in_16_bits, run_network
from mpidl.inference.predict import Predictor
from mpidl.nn.specs import Shape
from mpidl.task import Task
from mpidl.task.classification import Segmentation, softmax
from mpidl.task.custom_loss import CustomLossTask
from mpidl.task.limits import LimitProjection
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout
from mpidl.task.transforms import find_imputed

FLOAT64_TOLERANCE = 1e-9
LOG_ROUNDING = 3e-14  # relative; a few last bits of a logarithm that spans 30 decades
TIMEOUT_SECONDS = 600
MAIN = """
#include <stdio.h>
int main(void) {
    static number x[(ROWS + 1) * INPUTS], y[(ROWS + 1) * OUTPUTS];
    for (size_t n; (n = fread(x, INPUTS * sizeof *x, ROWS + 1, stdin)) > 0;) {
        %s_predict((int)n, x, y);
        fwrite(y, OUTPUTS * sizeof *y, n, stdout);
    }
    return 0;
}
"""
GRID_MAIN = """
#include <stdio.h>
int main(void) {
    static const int size[] = %s;
    static const ptrdiff_t x_strides[] = %s, y_strides[] = %s;
    static number x[%d], y[%d];
    while (fread(x, sizeof x, 1, stdin) == 1) {
        %s_predict_domain(size, x + %d, x_strides, y, y_strides);
        fwrite(y, sizeof y, 1, stdout);
    }
    return 0;
}
"""
FAILURES = OSError, subprocess.SubprocessError
REMEDY = "set CC to another compiler, or export the model to ONNX"


def verify_source(
    source: str,
    prefix: str,
    dtype: str,
    predictor: Predictor,
    samples: Path | None,
    chain: DenseChain,
) -> str:
    """Return the compiler with which the file was verified; warn and return "" if there is none.

    Raises:
        ConfigError: The file does not compile, or its results differ.
    """
    compiler = _find_compiler()
    if not compiler:
        unused = ", and --samples has no effect" if samples else ""
        logger.warning(
            f"the C file is not verified{unused}: no C compiler works on this machine\n"
            "  what to do: set CC to GCC or Clang (module load gcc), and export with --overwrite"
        )
        return ""
    dtypes = {field.name: dtype for field in predictor.spec.features}
    probes = list_probes(predictor.task, dtypes, read_real_samples(predictor, samples))
    main, flags, arrange = MAIN % prefix, [], _join_fields
    if is_local := isinstance(chain.graph, PointGraph):
        main = _write_grid_main(prefix, chain.graph, find_grid(predictor.task))
        flags, arrange = ["-O1"], partial(arrange_inputs, predictor.task)  # for whole fields
    try:
        with _build([*compiler, *flags], source + main) as program:
            results = [_run_program(program, arrange(batch).tobytes()) for _, batch in probes]
    except FAILURES as error:
        # The compiler's messages would quote the source.
        what = f"{compiler[0]} cannot build or run the C file: {error}"
        raise ConfigError(what, where="export", remedy=REMEDY) from None
    for (title, batch), result in zip(probes, results, strict=True):
        if not _agrees(np.frombuffer(result, dtype), predictor, batch, is_local):
            what = f"the C file differs from the model on {title}"
            raise ConfigError(what, where="export", remedy=REMEDY)
    return shlex.join(compiler)


def _write_grid_main(prefix: str, graph: PointGraph, grid: Shape) -> str:
    size = np.subtract(grid, 2 * graph.trim)
    x = np.empty((*grid, len(graph.features)), np.int8)
    y = np.empty((*size, len(graph.outputs)), np.int8)
    first = np.dot(graph.trim, x.strides[:-1])
    lists = map(format_list, (tuple(size), x.strides, y.strides))
    return GRID_MAIN % (*lists, x.size, y.size, prefix, first)


def _find_compiler() -> list[str]:
    """Return the first of CC, cc, gcc and clang whose programs run here."""
    for name in (os.environ.get("CC", ""), "cc", "gcc", "clang"):
        command = name.split()
        if not (command and shutil.which(command[0])):
            continue
        try:
            with _build(command, "#include <math.h>\nint main(void) { return 0; }\n") as program:
                _run_program(program, b"")
        except FAILURES:
            continue
        return command
    return []


def _path_of(descriptor: int) -> str:
    return f"/proc/self/fd/{descriptor}"


@contextmanager
def _build(compiler: Sequence[str], source: str) -> Iterator[int]:
    """Yield the descriptor of the program for some source code."""
    with (
        open(create_memory_file("object"), "rb") as compiled,
        open(create_memory_file("program"), "rb") as program,
        TemporaryDirectory() as folder,  # for whatever else a compiler writes
    ):
        descriptors = compiled.fileno(), program.fileno()
        first, second = map(_path_of, descriptors)
        executable = os.path.abspath(shutil.which(compiler[0]) or "")  # noqa: PTH100 (keeps links)
        compiling = ["-std=c99", "-pipe", "-c", "-x", "c", "-", "-o", first]
        for arguments, text in ((compiling, source), ([first, "-o", second, "-lm"], "")):
            subprocess.run(
                [executable, *compiler[1:], *arguments],
                input=text.encode(),
                capture_output=True,
                check=True,
                cwd=folder,
                env=os.environ | {"TMPDIR": folder, "CCACHE_DISABLE": "1"},
                pass_fds=descriptors,
                timeout=TIMEOUT_SECONDS,
            )
        yield program.fileno()


def _run_program(program: int, inputs: bytes) -> bytes:
    return subprocess.check_output(
        [_path_of(program)], input=inputs, pass_fds=[program], timeout=TIMEOUT_SECONDS
    )


def _join_fields(batch: Batch) -> np.ndarray:
    return np.hstack([array.reshape(len(array), -1) for array in batch.values()])


@np.errstate(all="ignore")  # probes far from the data may overflow
def _agrees(actual: Floats, predictor: Predictor, batch: Batch, is_local: bool) -> bool:
    """Return whether predictions stem from network outputs that are within the tolerance.

    In the data's units, an offset would hide errors, and a logarithmic scale would magnify them.
    """
    task = predictor.task
    tolerance = FLOAT64_TOLERANCE if task.dtype == np.float64 else FLOAT32_TOLERANCE
    if computes_in_16_bits(predictor.model):
        tolerance = HALF_TOLERANCE
    outputs = np.array(run_network(predictor.inputs, batch), np.float64)
    outputs = outputs.reshape(len(outputs), -1)
    margin = tolerance * np.abs(outputs[np.isfinite(outputs)]).max(initial=1)
    margin += _measure_log_rounding(predictor, batch)
    bounds = _bound(task, outputs, margin)
    if isinstance(task, Regression) and len(task.spec.target.fields) == 1 and not is_local:
        bounds = list(map(task.spec.target.fields[0].from_model, bounds))
    low, high = (bound.ravel().astype(actual.dtype) for bound in bounds)
    if actual.size != low.size:
        return False
    rounding = 4 * np.spacing(np.maximum(abs(low), abs(high)))
    is_close = (low - rounding <= actual) & (actual <= high + rounding)
    return bool(is_close[np.isfinite(rounding)].all())


def _measure_log_rounding(predictor: Predictor, batch: Batch) -> float:
    """Return how far the outputs move with the last bits of the inputs' logarithms.

    NumPy and libm may differ in these bits, and a narrow ramp magnifies that.
    """
    if not (predictor.spec.fitted.table and predictor.spec.column_log):
        return 0.0
    outputs = []
    for change in (-LOG_ROUNDING, LOG_ROUNDING):
        moved = dict(batch)
        for field in predictor.spec.features:
            if field.log:
                x = batch[field.name].astype(np.float64)
                is_moved = field.log.is_log & ~find_imputed(x, field.gap_markers)
                moved[field.name] = x * (1 + change * is_moved)
        outputs.append(np.array(run_network(predictor.inputs, moved)))
    distance = abs(outputs[1] - outputs[0])
    return float(distance[np.isfinite(distance)].max(initial=0))


def _bound(task: Task, outputs: Floats, margin: float) -> list[Floats]:
    """Return the smallest and the largest predictions for outputs with this error."""
    if isinstance(task, CustomLossTask):
        return [outputs - margin, outputs + margin]
    if not isinstance(task, Regression | Rollout):
        if isinstance(task, Segmentation):
            probabilities = softmax(outputs.reshape(-1, task.output_sizes[0]), task.dtype)
        else:
            probabilities = task.predictions(outputs)["probability"]
        margin += float(np.finfo(probabilities.dtype).eps)
        return [probabilities - margin, probabilities + margin]
    shape = task.frame if isinstance(task, Rollout) else task.shape
    outputs = task._select_prediction(outputs).reshape(-1, *shape)
    bounds = [task._to_data_units(outputs + error) for error in (-margin, margin)]
    if isinstance(task, Regression) and task._target_limits and task._target_limits.sums:
        return _bound_sums(task, task._target_limits, outputs, margin)
    return bounds


def _bound_sums(
    task: Regression, limits: LimitProjection, outputs: Floats, margin: float
) -> list[Floats]:
    """Return `_bound` for a task with fixed sums, whose members pass errors on to each other."""
    ends = [task._denormalize(outputs + error) for error in (-margin, margin)]
    if task._target_log:
        ends = list(map(task._target_log.invert, ends))
    low, high = np.clip(ends, limits.lower, limits.upper)
    for group in limits.sums:
        members = list(group.channels)
        errors = (high - low + np.spacing(abs(high)))[..., members]
        slack = 2 * errors.sum(axis=-1, keepdims=True) + 2 * np.spacing(abs(group.total))
        exact = task._to_data_units(outputs)[..., members]
        low[..., members] = exact - slack
        high[..., members] = exact + slack
    return [low, high]
