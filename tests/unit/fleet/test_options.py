"""Each option of a loop takes effect, and each of its notes appears only when it applies."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl import data, fleet, nn, optim
from mpidl.base.files import outages
from mpidl.comm import phases
from mpidl.data.schema.field import Statistics
from mpidl.errors import CheckpointError, ConfigError
from mpidl.fleet import epochs, ranks, saving
from mpidl.fleet.values import LoopSamples, LoopValues, StoredLoop, pack_loop_values
from mpidl.models import build_layers
from mpidl.sync import AllReduce
from mpidl.task.spec import FieldSpec, InputSpec, TargetSpec
from tests.support.raising import raises
from tests.support.strategies.small_loops import build, finish_loop, in_data_folder  # noqa: F401
from tests.support.thread_programs import run_program

PLAIN_SGD = partial(optim.SGD, momentum=0)


# --- init ---
def test_a_valid_timeout_already_applies_while_the_ranks_join(monkeypatch):
    def run(context):
        monkeypatch.setattr(ranks.ranks, "join_ranks", join := Mock(return_value=context))
        for seconds in 0, 2.5, "auto":
            fleet.init(comm=context, watchdog=seconds)
        with raises(ConfigError):
            fleet.init(comm=context, watchdog=-1)
        ranks._context = None  # as before the first call
        fleet.init(watchdog=7)
        return [call.args[1] for call in join.call_args_list]

    assert run_program((0,), run) == [[0, 2.5, None, None, 7]]


@pytest.mark.parametrize(("importers", "connected"), [(2, 2), (1, 0)])
def test_init_connects_paddle_if_all_ranks_have_it(importers, connected, monkeypatch):
    def run(context):
        context.barrier()
        # `run_program` restores the function.
        ranks.is_paddle_imported = lambda: fleet.worker_index() < importers
        fleet.init()

    monkeypatch.setattr(ranks, "connect_paddle", connect := Mock())
    run_program((0, 0), run)
    assert connect.call_count == connected


def test_only_rank_0_notes_an_option_without_effect(monkeypatch, capfd):
    for rank in 0, 1:
        monkeypatch.setattr(ranks, "launcher", SimpleNamespace(rank=Mock(return_value=rank)))
        fleet.DistributedStrategy("parameter_server", {"overlap": "thread"}).settings()
        assert capfd.readouterr().err.count("no effect") == 1 - rank


def test_tf32_is_used_or_suggested(monkeypatch):
    suggested = []
    monkeypatch.setattr(ranks, "create_ops_together", lambda name, _, tf32, **__: (name, tf32))
    monkeypatch.setattr(ranks, "suggest_tf32", suggested.append)
    assert fleet.create_ops("cupy", tf32=True) == ("cupy", True)
    assert [fleet.create_ops("cupy")] == suggested == [("cupy", False)]


# --- steps ---
def test_an_optimizer_needs_its_model_and_passes_on_any_error(monkeypatch):
    def run(context):
        with pytest.raises(ZeroDivisionError), build() as optimizer:
            raise ZeroDivisionError
        with pytest.raises(TypeError, match="needs its model"):
            fleet.distributed_optimizer(optimizer.optimizer, clip_norm=1)
        with raises(ConfigError, match="got PyTorch's"):
            fleet.distributed_optimizer(optimizer.optimizer, torch.nn.Module())
        with raises(ConfigError, match="got PyTorch's"):
            fleet.distributed_optimizer(torch.optim.Optimizer(), clip_norm=1)

    classes = SimpleNamespace(Module=type("Module", (), {}), Optimizer=type("Optimizer", (), {}))
    torch = SimpleNamespace(nn=classes, optim=classes)
    monkeypatch.setattr("mpidl.fleet.pytorch.sys", SimpleNamespace(modules={"torch": torch}))
    run_program((0, 0), run)


def test_an_optimizer_selects_the_device_of_its_model():
    def run(context):
        model = nn.Model([nn.Dense(2)], (3,), fleet.create_ops("numpy"))
        sgd = optim.SGD(model.parameters, model.ops)
        model.ops._use_device = select = Mock()
        optimizer = fleet.distributed_optimizer(sgd, model)
        assert select.called
        select.reset_mock()
        optimizer.synchronize()
        assert select.called

    run_program((0,), run)


def test_valid_settings_get_no_note(capfd):
    def run(context):
        for count in 1, 2, 6:
            optimizer = build(micro_batches=count)
            optimizer.state["momentum"][...] = 1  # SGD has no bias correction
            optimizer.step(0.1, count=0)
        assert not context.comm.allreduce(capfd.readouterr().err)
        fleet.init("gossip")
        build(optim.Adam, others={"head": build(optim.Adam)})

    run_program((0, 0), run)
    assert not capfd.readouterr().err


@pytest.mark.parametrize(
    ("counts", "expected"),
    [((None, None), 3), ((3, None), 3), ((1, 3), 3.5), ((0, 1), 4), ((0, 0), 0), ((0,), 0)],
)
def test_gradients_are_weighted_only_if_all_ranks_give_their_count(counts, expected):
    def run(context):
        optimizer, count = build(partial(optim.SGD, momentum=0.5)), counts[context.rank]
        optimizer.state["momentum"][...] = 2
        if count is not None:
            assert optimizer.loss_divisor(count) == count * context.size
            assert optimizer.model.runtime.sample_weight == 1 / (count * context.size or 1)
        changes = []
        for gradient in 1 + context.rank, 0:
            before = optimizer.values()[0]
            optimizer.model.parameters.gradients[...] = gradient
            optimizer.step(1, count=1 if count is None else count)
            changes.append(before - optimizer.values()[0])
        return changes

    first = expected and expected + 1  # without samples, not even the momentum moves the weights
    for changes in run_program((0,) * len(counts), run):
        assert changes == pytest.approx([first, first / 2])


@pytest.mark.parametrize(
    ("strategy", "lr", "remedy"),
    [
        ("allreduce", -1e-13, ""),
        ("allreduce", -1e-9, "correct the"),
        ("hogwild", -1, "counts to n"),
    ],
)
def test_a_negative_rate_is_an_error_even_if_rank_0_takes_no_step(strategy, lr, remedy):
    def run(context):
        fleet.init(strategy)
        with build() as optimizer:
            for _ in optimizer.iterate_steps(2):
                if strategy == "hogwild" and context.is_root:
                    break
                optimizer.step(abs(lr), count=1)
                if not remedy:
                    optimizer.step(lr, count=1)
                    continue
                with pytest.raises(ConfigError, match=remedy):
                    optimizer.step(lr, count=1)

    run_program((0, 0), run)


def test_a_recipe_has_a_warmup_only_in_a_loop_of_known_length():
    def run(context):
        fleet.init("local_sgd")
        for steps in None, 0, 1000:
            optimizer = build(optim.Adam)
            if steps is not None:
                next(optimizer.iterate_epochs("data", 2, steps=steps), None)
            assert optimizer.step(0.1, count=1).count == (2 if steps else 1)

    run_program((0, 0), run)


@pytest.mark.parametrize("index", [0, 5, -1])
def test_a_discarded_change_is_found_in_any_chunk_and_after_any_step(index, monkeypatch):
    def run(context):
        fleet.init("parameter_server")
        optimizer = build()
        try:
            for number in optimizer.iterate_steps(3):
                optimizer.model.parameters.values[index] += number == index % 3
                optimizer.step(0.1, count=1)
        except ConfigError as error:
            return "discard" in error.what
        return False

    monkeypatch.setattr("mpidl.fleet.safeguards.CHUNK", 4)
    assert run_program((0, 0), run) == [True, False]


def test_a_fast_worker_continues_with_the_shuffle_of_an_epoch_after_the_run(monkeypatch):
    def run(context):
        fleet.init("hogwild")
        for _ in next(loop := build().iterate_epochs("data", 2, steps=10)):
            context.comm.job.sleep(0.001 + context.rank)
        loop.close()

    def read_epoch(loader, number, step, original=data.Loader.epoch):
        numbers.append(number)
        return original(loader, number, step)

    numbers = []
    monkeypatch.setattr(data.Loader, "epoch", read_epoch)
    run_program((0, 0), run)
    assert numbers == [0, 0, 4]


def test_the_batches_and_masks_of_a_step_depend_on_neither_the_strategy_nor_skips(monkeypatch):
    def run(context, strategy, skipped):
        fleet.init(strategy)
        optimizer, seen = build(layers=[nn.Dense(32), nn.Dropout(0.5)]), []
        with data.Reader("data", comm=context) as reader:
            for epoch in optimizer.iterate_epochs(reader, 2, steps=8, seed=3):
                for step, batch in epoch:
                    outputs, _ = optimizer.model.forward(np.ones((1, 3), "f4"), train=True)
                    seen.append((step, batch.samples.tolist(), (outputs == 0).tolist()))
                    if step not in skipped:
                        optimizer.step(0.1, count=1)
        return seen

    expected = run_program((0,), partial(run, strategy="allreduce", skipped=()))
    monkeypatch.setattr(epochs, "FIRST_TIMED_ROUND", 0)  # a loop without a folder has no such round
    for strategy in "allreduce", "hogwild":
        assert run_program((0,), partial(run, strategy=strategy, skipped=(1, 2, 4))) == expected


def test_a_server_may_skip_the_steps():
    def run(context):
        fleet.init("parameter_server")
        optimizer = build()
        for epoch in optimizer.iterate_epochs("data", 3, epochs=2):
            for _ in epoch if fleet.is_worker() or not epoch.number else ():
                optimizer.step(0.1, count=1)
        return optimizer.report()["applied"]

    assert run_program((0, 0, 0), run) == [8] * 3


@pytest.mark.parametrize("strategy", ["local_sgd", "async_gossip"])
def test_the_replicas_agree_after_a_break_and_later_epochs_are_whole(strategy):
    def run(context):
        fleet.init(strategy)
        optimizer, taken = build(PLAIN_SGD), []
        for epoch in optimizer.iterate_epochs("data", 2, epochs=2):
            assert len(set(context.comm.allgather(optimizer.values()[0]))) == 1
            for step, _ in epoch:
                context.comm.job.sleep(0.01 + 0.01 * context.rank)
                optimizer.model.parameters.gradients[...] = context.rank
                optimizer.step(1, count=1)
                taken.append(step)
                if not step and (context.is_root or strategy == "local_sgd"):
                    break
        return sorted(context.comm.allreduce(taken))

    assert run_program((0, 0), run)[0] == [0, 0, 3, 3, 4, 4, 5, 5]


def test_the_strategy_is_checked_against_the_reader(monkeypatch):
    def run(context):
        optimizer = build()
        monkeypatch.setattr(AllReduce, "check", check := Mock())
        with data.Reader("data", comm=context) as reader:
            for driver in reader.driver, "mpio-collective":
                monkeypatch.setattr(
                    data.Reader, "driver", property(Mock(return_value=driver)), False
                )
                optimizer.iterate_epochs(reader, 2, epochs=1)
        return [call.args[1].collective_reads for call in check.call_args_list]

    assert run_program((0,), run) == [[False, True]]


def test_only_a_loop_with_a_folder_waits_for_an_outage():
    def run(context):
        for folder in None, "run":
            for _ in build().iterate_epochs("data", 2, epochs=1, folder=folder):
                assert len(outages._jobs) == before + bool(folder)
                break
        assert len(outages._jobs) == before

    before = len(outages._jobs)
    run_program((0,), run)


def test_a_resumed_server_continues_to_count_rounds(monkeypatch):
    def run(context):
        fleet.init("parameter_server", staleness=0)
        optimizer = build()
        optimizer.resume(optimizer.save("one.h5", 7))
        for _ in range(2):
            for _ in optimizer.iterate_steps(1):
                optimizer.step(0.1, count=1)

    monkeypatch.setattr(phases, "note_step", note := Mock())
    run_program((0, 0, 0), run)
    assert [call.args[2] for call in note.call_args_list if not call.args[0]] == [7, 8, 8, 9]


# --- checkpoints ---
def test_values_that_cannot_be_saved_get_their_own_remedy():
    def run(context):
        optimizer = build()
        with raises(ConfigError, match="normalization="):
            optimizer.save("a.h5", scaling=mpidl.Normalization(optimizer.model, {"u": (3, 2)}))
        optimizer.loop_values[1] = 2
        with raises(ConfigError, match="must be a string"):
            finish_loop(optimizer, "run")

    run_program((0,), run)


def test_a_checkpoint_of_a_built_in_model_has_the_fields_of_its_normalization():
    def run(context):
        model = nn.Model(build_layers("mlp", (3,), 2, {"hidden": [2]}), (3,), fleet.create_ops())
        sgd, loss = optim.SGD(model.parameters, model.ops), nn.MSELoss(model.ops)
        for scaling in None, mpidl.Normalization(model, {"u": (3, 2)}, {"v": (0, 1)}):
            optimizer = fleet.distributed_optimizer(sgd, model, loss=loss, normalization=scaling)
            meta = ckpt.read_checkpoint(optimizer.save("one.h5")).meta
            assert [field["name"] for field in meta.inputs["features"]] == ["u" if scaling else "x"]
            assert meta.config["loss"]["name"] == "mse"

    run_program((0,), run)


def test_a_loop_resumes_the_values_of_a_checkpoint_without_its_description(capfd):
    """Release 0.11.0 has stored only the order of the samples, among the values."""

    def run(context):
        optimizer, order = build(), {"samples": 6, "global_batch": 3, "seed": 0}
        optimizer.save("run", 2, mpidl_order=order, best=1)
        optimizer.resume("run")
        assert optimizer.loop_values == {"best": 1}
        optimizer.save("plain", 2, best=2, mpidl_order=0)
        optimizer.resume("plain")
        assert optimizer.loop_values == {"best": 1}
        assert finish_loop(optimizer, "plain") == {"best": 2}

    run_program((0,), run)
    assert "warning" not in capfd.readouterr().err


def test_a_resume_that_would_drop_a_network_stops_and_a_closed_one_is_skipped():
    def run(context):
        both = build(others={"head": (head := build())})
        path = both.save("run")
        with pytest.raises(CheckpointError, match="network 'head'"):
            build().resume("run")
        assert build().resume(path).path == both.resume(path).path
        head.close()
        both.close()

    run_program((0,), run)


def test_a_loop_that_was_left_does_not_detach_the_next_one():
    def run(context):
        optimizer = build()
        left, loop = (optimizer.iterate_epochs("data", 3, epochs=1) for _ in range(2))
        next(left)
        epoch = next(loop)
        left.close()
        phases.loop_listeners.append(listener := Mock())
        for _ in epoch:
            optimizer.step(0.1, count=1)
        return [call.args[1:] for call in listener.on_step.call_args_list]

    assert run_program((0,), run) == [[(0.1, 1), (0.1, 2)]]


def test_statistics_from_another_number_of_samples_prove_no_change():
    def run(context):
        loop = build()._loop_state
        for sampled in 100, None:
            saved = LoopSamples({}, {"x": Statistics.with_checksum(0.0, 1.0)}, sampled)
            now = LoopSamples({}, {"x": Statistics.with_checksum(0.1, 1.0)})
            assert bool(loop._compare_samples(StoredLoop(saved), now, "a.h5")) == (not sampled)

    run_program((0,), run)


def test_only_shifted_or_scaled_fields_get_a_note(monkeypatch):
    features = FieldSpec("plain", (1,)), FieldSpec("shifted", (1,), (2.0,))
    spec = InputSpec("regression", features, TargetSpec((FieldSpec("scaled", (1,), std=(2.0,)),)))
    monkeypatch.setattr(ckpt, "read_input_spec", lambda *arguments: spec)
    for inputs, expected in ({}, []), ({"task": "regression"}, ["shifted", "scaled"]):
        notes = []
        monkeypatch.setattr(saving.logger, "status", notes.append)
        saving._log_normalization(SimpleNamespace(inputs=inputs, network=None), "a.h5")
        assert [note.split("'")[1] for note in notes] == expected


def test_a_value_belongs_to_rank_0_until_another_rank_changes_it():
    def run(context):
        record, names = LoopValues(), []
        for by_rank in "aa", "ba", "bc", "dd", "ed":
            _, digests = pack_loop_values({"best": by_rank[context.rank].encode()}, context)
            names.append(record.find_root_names(digests, context))
        return names

    assert run_program((0, 0), run) == [[(), ("best",), (), (), ("best",)]] * 2
