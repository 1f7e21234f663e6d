"""Hogwild! steps in bursts have the results, the records and the errors of single steps."""

import json
from contextlib import closing
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl.adapter.loss import TorchLoss  # noqa: E402
from mpidl.config import build_config  # noqa: E402
from mpidl.errors import MpidlError  # noqa: E402
from mpidl.sync.asynchronous.hogwild import Hogwild  # noqa: E402
from mpidl.train.observers.events import Observer  # noqa: E402
from mpidl.train.observers.metrics import MetricsObserver  # noqa: E402
from mpidl.train.step import hogwild_bursts  # noqa: E402
from mpidl.train.trainer import Trainer  # noqa: E402
from tests.ranks.optimization import runs, tables  # noqa: E402
from tests.ranks.optimization.runs import SAMPLES, History, Job  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore:Sparse invariant"),
    pytest.mark.slow,
]
IDS = torch.from_numpy(np.random.default_rng(0).integers(0, 13, (SAMPLES, 3)))
TICKETS = 2 * 2 * 7  # of two ranks in two epochs, whose last batch is smaller
VARIANTS = {
    "sgd": {},
    "momentum": {"optim": {"momentum": 0.5, "groups": [{"params": "*s.weight", "momentum": 0}]}},
    "adagrad": {"optim": {"name": "adagrad", "eps": 1e-3}},
    "sparse_adam": {"optim": {"name": "sparse_adam", "eps": 1e-3}},
    "clipped": {"optim": {"momentum": 0, "clip_norm": 0.1}},
    "nonzero": {"sync": {"strategy": "hogwild", "sparse": True}},
    **{
        use: {"model": {"use": use}}
        for use in ("reentrant", "sometimes", "tied", "max_norm", "stray", "assigns", "skips")
    },
    **{
        name: {"loss": {"name": f"{tables.__file__}:{name}_error"}}
        for name in ("mean", "summed", "selected", "masked")
    },
}


class Run:
    """A finished run. `lean` is the number of this rank's steps that were in bursts."""

    def __init__(self, context, folder, observers=(), *, has_bursts=True, **sections):
        output = folder / ("lean" if has_bursts else "single")
        train = {"epochs": 2, "global_batch": 4, "micro_batches": 1, "log_every": 5}
        sections["train"] = train | {"output": str(output)} | sections.get("train", {})
        sections["optim"] = {"lr": 0.05} | sections.get("optim", {"momentum": 0})
        sections = {"sync": {"strategy": "hogwild"}, "data": {"validation": None}} | sections
        tree = Job(context, folder, tables.Late, inputs=IDS, **sections).tree
        config = build_config(tree, "test")
        observers = [*observers, *([MetricsObserver(output, 5)] if context.is_root else [])]
        self.lean, take = 0, hogwild_bursts.HogwildBursts._take

        def counted(*arguments):
            self.lean += 1
            return take(*arguments)

        trainer = Trainer(config, context, observers=observers, say=lambda text: None)
        with closing(trainer), pytest.MonkeyPatch.context() as patch:
            patch.setattr(hogwild_bursts.HogwildBursts, "_take", counted)
            patch.setattr(hogwild_bursts, "MAX_FRACTION", 8)
            if not has_bursts:
                patch.setattr("mpidl.train.step.asynchronous.can_burst", lambda *arguments: False)
            trainer.prepare()
            patch.setattr(torch, "is_unusual", lambda: self._is_unusual(trainer), raising=False)
            self.result = trainer.run()
        self.parts = trainer.parts
        context.barrier()
        records = map(json.loads, (output / "metrics.jsonl").read_text().splitlines())
        self.logged = [(each["step"], each["lr"], each["loss"]) for each in records if "lr" in each]

    @staticmethod
    def _is_unusual(trainer):
        """Select the first step of the first burst."""
        return trainer.parts.step.optimizer.count == 3


@pytest.fixture
def one_worker(context, monkeypatch):
    """Let rank 0 take all steps, which makes a run deterministic."""
    if not context.is_root:
        monkeypatch.setattr(Hogwild, "next_step", lambda self: None)


@pytest.mark.ci("sgd", "adagrad", "masked", "stray")
@pytest.mark.parametrize("variant", VARIANTS)
def test_bursts_equal_single_steps(context, shared_path, one_worker, monkeypatch, variant):
    warnings = []
    monkeypatch.setattr("mpidl.base.log.logger.warning", warnings.append)
    single = Run(context, shared_path, has_bursts=False, **VARIANTS[variant])
    expected = list(warnings)
    lean = Run(context, shared_path, **VARIANTS[variant])
    assert not single.lean and (lean.lean >= 8 or not context.is_root)
    values = [run.parts.model.parameters.values for run in (lean, single)]
    np.testing.assert_allclose(*values, atol=2e-6)
    np.testing.assert_allclose(lean.logged, single.logged, rtol=1e-4, atol=1e-6)
    assert len(lean.logged) >= 4
    np.testing.assert_allclose(lean.result.quality.loss, single.result.quality.loss, rtol=1e-4)
    assert lean.parts.step.optimizer.count == single.parts.step.optimizer.count
    assert warnings == 2 * expected
    assert ("backward()" in str(warnings)) == (variant == "stray" and context.is_root)


@pytest.mark.ci
def test_scalar_labels_take_one_backward_pass(context, shared_path, one_worker, monkeypatch):
    monkeypatch.setattr(runs, "Y", runs.Y[:, 0])
    single = Run(context, shared_path, has_bursts=False, **VARIANTS["mean"])
    extend = TorchLoss.extend_graph
    with mock.patch.object(TorchLoss, "extend_graph", autospec=True, side_effect=extend) as spy:
        lean = Run(context, shared_path, **VARIANTS["mean"])
    assert spy.call_count >= lean.lean >= 8 * context.is_root
    values = [run.parts.model.parameters.values for run in (lean, single)]
    np.testing.assert_allclose(*values, atol=2e-6)


def test_bursts_need_no_kernel_for_rows(context, shared_path, one_worker, monkeypatch):
    monkeypatch.setattr("mpidl.adapter.lean._find_row_kernel", lambda ops: None)
    single, lean = (Run(context, shared_path, has_bursts=flag) for flag in (False, True))
    assert lean.lean >= 8 or not context.is_root
    values = [run.parts.model.parameters.values for run in (lean, single)]
    np.testing.assert_allclose(*values, atol=2e-6)


@pytest.mark.ci
def test_all_ranks_together_take_each_step_once(context, shared_path):
    run = Run(context, shared_path)
    assert context.comm.allreduce(run.lean) > 0
    assert context.comm.allreduce(run.parts.strategy.staleness.total()) == TICKETS


@pytest.mark.parametrize("options", [{"train": {"micro_batches": 4}}, {"observers": [History()]}])
def test_micro_batches_and_step_observers_keep_single_steps(context, shared_path, options):
    assert not Run(context, shared_path, **options).lean


def test_a_stop_ends_a_burst(context, shared_path, one_worker, monkeypatch):
    stages, stage = [], hogwild_bursts.HogwildBursts._stage

    class Stopper(Observer):
        stop_requested = property(lambda self: bool(stages))

    monkeypatch.setattr(
        hogwild_bursts.HogwildBursts, "_stage", lambda *args: stages.append(1) or stage(*args)
    )
    run = Run(context, shared_path, [Stopper()])
    assert run.result.stopped and (run.lean, run.result.steps) == (0, 1)


@pytest.mark.parametrize(
    ("use", "text"), [("raises", "the forward pass fails: ValueError"), ("nan", "at step 2")]
)
def test_an_error_in_a_burst_is_explained(context, shared_path, one_worker, monkeypatch, use, text):
    errors, run = [], hogwild_bursts.HogwildBursts.run

    def caught(*arguments):  # the error would abort the job
        try:
            return run(*arguments)
        except MpidlError as error:
            errors.append(error.what)
            return 0

    class Stopper(Observer):
        stop_requested = property(lambda self: bool(errors))

    monkeypatch.setattr(hogwild_bursts.HogwildBursts, "run", caught)
    Run(context, shared_path, [Stopper()], model={"use": use})
    assert not context.is_root or text in errors[0]
