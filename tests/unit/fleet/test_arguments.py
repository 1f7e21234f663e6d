"""What `fleet.init`, Paddle's flags and `should_stop` accept, and what follows from each value."""

import signal
import sys
import time
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl import data, fleet, nn, optim
from mpidl.distributed import groups
from mpidl.errors import ConfigError, NumericsError
from mpidl.fleet import ranks, stopping
from mpidl.fleet.paddle_strategy import check_paddle_flags, require_all_reduce
from mpidl.fleet.stopping import stops
from mpidl.sync import AllReduce, RunInfo
from tests.support.raising import raises
from tests.support.thread_programs import run_program

PADDLE_OBJECT = type("RoleMaker", (), {"__module__": "paddle"})()


def build(**options):
    model = nn.Model([nn.Dense(1)], (3,), fleet.create_ops("numpy"))
    model.parameters.values[...] = 0
    sgd = optim.SGD(model.parameters, model.ops, momentum=0.5)
    return fleet.distributed_optimizer(sgd, model, **options)


def test_init_gives_each_rank_its_role():
    def run(context):
        fleet.init("parameter_server", servers=2, log_level="INFO", role_maker=None)
        roles = fleet.worker_index(), fleet.worker_num(), fleet.is_server(), fleet.is_first_worker()
        assert roles == (context.rank, 1, context.rank > 0, context.rank == 0)
        with raises(ConfigError, match="allreduce"):
            require_all_reduce(ranks.chosen())
        for arguments in (
            {"is_collective": False},
            {"strategy": AllReduce},
            {"strategy": PADDLE_OBJECT},
            {"role_maker": PADDLE_OBJECT},
            {"watchdog": -1},
        ):
            with raises(ConfigError):
                fleet.init(**arguments)
        fleet.init(context.comm.Split(context.rank > 0))
        fleet.init(None)
        require_all_reduce(ranks.chosen())
        return fleet.worker_num()

    assert run_program((0, 0, 0), run) == [1, 2, 2]


def test_only_flags_that_leave_the_result_unchanged_are_accepted():
    for name, harmless, other in [
        ("amp", False, True),
        ("unknown", None, 1),
        ("unknown_configs", {}, {"a": 1}),
        ("hybrid_configs", {"dp_degree": 2, "mp_degree": 1, "order": 5}, {"dp_degree": 4}),
        ("hybrid_configs", {"pp_degree": 1}, {"dp_degree": -1, "mp_degree": 2}),
        ("hybrid_configs", {"dp_degree": -1}, True),
        ("hybrid_configs", {"order": 1}, {"dp_degree": -2}),
        ("gradient_scale_configs", {"scale_strategy": "avg"}, {"scale_strategy": "sum"}),
    ]:
        check_paddle_flags({name: harmless, "nccl_comm_num": 3, "amp_configs": {"a": 1}}, 2)
        with raises(ConfigError, option=name):
            check_paddle_flags({name: other}, 2)


def test_a_step_clips_and_sums_and_does_nothing_without_samples():
    def run(context):
        with raises(ConfigError, option="clip_norm"):
            build(clip_norm=-1)
        with build(clip_norm=2) as optimizer:
            parameters = optimizer.model.parameters
            parameters.gradients[:2] = 3, 4
            sums = optimizer.step(1, count=2, loss=5, correct=context.rank)
            assert (sums.count, sums.loss, sums.correct) == (4, 10, 1)
            optimizer.step(1, count=0)
        assert optimizer.values()[:2] == pytest.approx([-1.2, -1.6])
        for call in (optimizer.synchronize, lambda: next(optimizer.iterate_steps(1))):
            with raises(ConfigError, match="closed"):
                call()

    run_program((0, 1), run)


@pytest.mark.parametrize("agreed", [False, True])
def test_an_error_frees_the_optimizer_only_if_all_ranks_have_it(agreed):
    def run(context):
        with raises(ConfigError), build() as optimizer:
            raise ConfigError("wrong", remedy="correct it", agreed=agreed)
        return optimizer.strategy.group.is_freed

    assert run_program((0, 0), run) == [agreed] * 2 and run_program((0,), run) == [True]


@pytest.mark.parametrize("route", ["step", "comm", "poll", "synchronize"])
@pytest.mark.parametrize("cause", ["signal", "time"])
def test_the_request_of_one_rank_stops_all(route, cause, capfd):
    def run(context):
        fleet.init("hogwild" if route == "synchronize" else "allreduce")
        optimizer, answers = build(), []
        if route == "poll":
            stops.poll = lambda requested: any(context.comm.allgather(requested))
        for step in range(4):
            is_due = step > 1 and context.rank == 1
            after = 0 if is_due and cause == "time" else 1e9
            stops.listen(after)
            if is_due and cause == "signal":
                signal.raise_signal(signal.SIGUSR1)
            if route == "step":
                optimizer.step(0.1, count=1)
            elif route == "synchronize":
                for _ in optimizer.iterate_steps(3):
                    assert step > 2 or fleet.should_stop(after=after) == is_due
                optimizer.synchronize()
            answers.append(
                fleet.should_stop(after=after, comm=context if route == "comm" else None)
            )
        return answers

    assert run_program((0, 0), run) == [[False, False, True, True]] * 2
    assert "warning" not in capfd.readouterr().err


@pytest.mark.parametrize("has_stepped", [False, True])
def test_a_request_that_no_step_passes_on_gets_one_warning(has_stepped, monkeypatch, capfd):
    def run(context):
        optimizer = build()
        if has_stepped:
            optimizer.step(0.1, count=1)
        counts = []
        for clock.seconds in (1, 2, 20, 30):
            assert not fleet.should_stop(after=0)
            counts.append(context.comm.allreduce(capfd.readouterr().err.count("should_stop()")))
        return counts

    start = time.monotonic()
    clock = SimpleNamespace(seconds=0, monotonic=lambda: start + clock.seconds)
    monkeypatch.setattr(stopping, "time", clock)
    assert run_program((0, 0), run)[0] == [0, not has_stepped, has_stepped, 0]


def test_paddle_is_connected_once_and_its_flags_are_checked_again(monkeypatch):
    def run(context):
        strategy = fleet.DistributedStrategy(options={"algorithm": "ring"})
        fleet.init(strategy)
        wrapped = fleet.distributed_model(PADDLE_OBJECT)
        assert wrapped == [PADDLE_OBJECT] and fleet.distributed_model(wrapped) is wrapped
        for given in (None, strategy, fleet.DistributedStrategy()):
            assert fleet.distributed_optimizer(PADDLE_OBJECT, given) is PADDLE_OBJECT
        (build_all_reduce,) = (build for rank, build in attached if rank == context.rank)
        optimizer = build()
        assert fleet.distributed_model(optimizer.model) is optimizer.model
        built = build_all_reduce(optimizer.model.parameters, context, RunInfo())
        assert built.options.algorithm == "ring" and stops.poll(context.is_root)
        other = fleet.DistributedStrategy("gossip")
        for invalid in ({"clip_norm": 1}, {"others": {}}, {"model": other}, {"strategy": other}):
            with raises(ConfigError):
                fleet.distributed_optimizer(PADDLE_OBJECT, **invalid)
        with pytest.raises(TypeError, match="needs its model"):
            fleet.distributed_optimizer(optimizer.optimizer, optimizer.model, strategy=other)
        flagged = fleet.DistributedStrategy()
        flagged.lamb = True
        for invalid, term in (flagged, "lamb"), (PADDLE_OBJECT, "Paddle's own"):
            with raises(ConfigError, match=term):
                fleet.distributed_optimizer(PADDLE_OBJECT, strategy=invalid)
        strategy.amp = True
        with raises(ConfigError, option="amp"):
            fleet.distributed_model(PADDLE_OBJECT)
        fleet.init(strategy)
        with raises(ConfigError, option="amp"):  # before Paddle is connected again
            fleet.distributed_model(PADDLE_OBJECT)
        fleet.init("gossip")
        with raises(ConfigError, match="allreduce"):
            fleet.distributed_model(PADDLE_OBJECT)

    class Wrapped(list):
        __module__ = "paddle"

        def __init__(self, layer):
            self.append(layer)

    attached, optimizers = [], []
    stub = SimpleNamespace(
        attach_paddle=lambda context, build: attached.append((context.rank, build)),
        require_dynamic_graph=lambda: None,
        DataParallel=Wrapped,
        paddle_backward=SimpleNamespace(add_optimizer=lambda it, _: optimizers.append(it)),
    )
    for name in ("parallel", "backward"):
        monkeypatch.setitem(sys.modules, f"mpidl.distributed.paddle.{name}", stub)
    monkeypatch.setattr(groups, "init_world", pytest.fail)  # these are not all ranks of the job
    run_program((0, 0), run)
    assert (len(attached), len(optimizers)) == (4, 6)


def test_a_save_of_replicas_that_differ_writes_rank_0_and_fails(tmp_path):
    def run(context):
        optimizer = build()
        optimizer.model.parameters.value("dense1.weight")[...] = 1 + context.rank
        with raises(NumericsError, match="only rank 0"):
            optimizer.save(tmp_path / "run")
        optimizer = build()
        optimizer.resume(tmp_path / "run")
        return optimizer.values()[0]

    assert run_program((0, 0), run) == [1, 1]


def test_replicas_that_drift_apart_stop_in_the_first_steps():
    def run(context):
        optimizer = build()
        with raises(NumericsError, match="step 3"):
            for _ in range(3):
                optimizer.model.parameters.values[0] += context.rank
                optimizer.step(0.1, count=1)

    run_program((0, 0), run)


def test_settings_that_a_loop_cannot_honor_are_named_once(tmp_path, capfd):
    def run(context):
        model = build().model
        fleet.DistributedOptimizer(optim.SGD(model.parameters, model.ops), model, micro_batches=3)
        fleet.init("gossip")
        optimizer = fleet.distributed_optimizer(optim.Adam(model.parameters, model.ops), model)
        for _ in range(2):
            optimizer.step(0.1, count=1)
        fleet.init("local_sgd", start_epoch=1)
        with raises(ConfigError, option="every_minutes"):
            build().iterate_epochs(folder, 2, epochs=1, every_minutes=-1)
        epochs = build().iterate_epochs(folder, 2, epochs=2, every_minutes=0)
        epoch = next(epochs)
        stored = iter(epoch)
        next(stored)
        with raises(ConfigError, match="only once"):
            iter(epoch)
        assert [step for step, _ in next(epochs)] == [2, 3] and not list(stored)

    with data.ShardWriter(folder := tmp_path / "data") as writer:
        writer.append(x=np.zeros((4, 3)))
    run_program((0, 0), run)
    log = capfd.readouterr().err
    assert [*map(log.count, ("micro_batches=3", "has no warmup"))] == [1, 1]


def test_a_call_without_a_time_limit_keeps_the_earlier_one(capfd):
    def run(context):
        fleet.init()
        fleet.should_stop(after=0)
        fleet.should_stop(after=float("inf"))
        assert not fleet.should_stop(comm=context)
        assert not context.comm.allreduce(len(capfd.readouterr().err))
        for _ in range(2):
            fleet.should_stop(after=0)
            answer = fleet.should_stop(comm=context)
        return answer

    assert run_program((0, 0), run) == [True] * 2


def test_ranks_need_no_home_directory_for_the_tuning_table(monkeypatch):
    monkeypatch.setenv("MPIDL_TUNE", "~no-such-user/tune.json")
    assert run_program((0, 0), lambda context: build().step(0.1, count=1).count) == [2, 2]
