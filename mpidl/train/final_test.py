"""The result of a finished run, with the evaluation of its best checkpoint on the test set."""

from __future__ import annotations

import math
import shlex
from pathlib import Path

from mpidl import checkpoint as ckpt
from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.checkpoint.file.loader import load_snapshot
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.comm import phases
from mpidl.errors import CheckpointError, SecurityError, outage_code
from mpidl.task import Evaluation
from mpidl.train.assemble import Parts
from mpidl.train.evaluator import Evaluator
from mpidl.train.observers.events import FinalTest, RunResult
from mpidl.train.state.position import Position
from mpidl.train.state.saver import Saver


def summarize_run(
    parts: Parts,
    at: Position,
    training: Evaluation,
    checkpoint: Path | None,
    samples: int,
    seconds: float,
    *,
    stopped: bool,
) -> RunResult:
    """Return the result of a job that has trained on `samples` samples. Collective.

    Args:
        training: The averages of the last epoch, for a run without a validation set.
    """
    context = parts.data.context
    private = parts.private
    return RunResult(
        quality=at.last or training,
        metric=parts.task.best,
        evaluated_on=parts.plan.config.data.selection_split if at.last else "training",
        epochs=math.ceil(at.step / parts.steps),
        steps=at.step,
        seconds=seconds,
        samples_per_second=samples / seconds if seconds else 0.0,
        ranks=context.size,
        checkpoint=str(checkpoint) if checkpoint else None,
        stopped=stopped,
        epsilon=private.epsilon(at.step, context) if private else None,
        delta=private.mechanism.delta if private else None,
    )


def run_final_test(validation: Evaluator | None, saver: Saver, step: int) -> FinalTest | None:
    """Evaluate the best checkpoint on the test set after training. Collective.

    The model and the optimizer are left in the state of the last step.

    Args:
        validation: The evaluator that ran after each epoch.
        saver: Has finished writing the last checkpoint.
        step: The last step of the run.

    Returns:
        None if the run has no separate test set, or if the checkpoint cannot be read back.
    """
    if validation is None or validation.final_test is None:
        return None
    return evaluate_best(saver, step, validation.final_test, "test")


def evaluate_best(saver: Saver, step: int, evaluator: Evaluator, split: str) -> FinalTest | None:
    """Evaluate the best checkpoint on any split, as `run_final_test` describes. Collective."""
    last, context = saver.files.saved, saver.context
    if last is None:
        return None
    phases.enter("checkpoint")
    try:
        best, best_step = context.on_root(
            lambda: find_best(last, step), "finding the best checkpoint", tuple[Path, int]
        )
        if best_step != step:
            _load(best, saver)
    except (CheckpointError, SecurityError) as error:
        if outage_code(error):
            raise  # a resume runs the test
        # Training is complete and saved. A job may lack the key for its own encrypted files.
        logger.routed_warning(
            f"data.{split} was not evaluated: {error.where}: {error.what}; "
            f"evaluate it with 'mpidl evaluate {shlex.quote(str(saver.output))}'"
        )
        phases.enter("finish")
        return None
    phases.enter("evaluate")
    quality = evaluator.run(best_step)
    if best_step != step:
        phases.enter("checkpoint")
        _load(last, saver)
    phases.enter("finish")
    return FinalTest(quality, str(best), best_step)


@retrying
def find_best(last: Path, last_step: int) -> tuple[Path, int]:
    """Return best.h5 and its step, or the last checkpoint if no epoch was completed."""
    best = last.with_name(ckpt.BEST)
    if not best.is_file():
        return last, last_step
    if best.samefile(last):
        return best, last_step
    with open_checkpoint(best) as file:
        return best, read_meta(file, best).step


def _load(path: Path, saver: Saver) -> None:
    verify_signature, streamed = saver.restorer.access.file, saver.files.streamed
    saver.load_weights([load_snapshot(path, saver.context, verify_signature, streamed=streamed)])
