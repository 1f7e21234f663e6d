"""What a loop's checkpoints contain, where they go, and what a resume reports."""

import os
import threading
from pathlib import Path

import msgspec
import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl import fleet, nn, optim
from mpidl.assembly.handbuilt.metadata import ModelDescriber
from mpidl.checkpoint import loops
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.comm import phases
from mpidl.errors import CheckpointError, ConfigError
from mpidl.fleet import saving, values
from mpidl.models import build_layers
from mpidl.task.spec import InputSpec
from tests.support.raising import raises
from tests.support.strategies.small_loops import build, finish_loop, in_data_folder  # noqa: F401
from tests.support.thread_programs import run_program

GPT = {"width": 4, "depth": 1, "heads": 1}


def list_steps(folder):
    return [ckpt.read_checkpoint(path).meta.step for path in ckpt.list_checkpoints(Path(folder))]


@pytest.mark.parametrize(
    ("name", "options", "loss", "task", "targets"),
    [
        ("mlp", {"hidden": [2]}, nn.MSELoss, "regression", {"y": (5,)}),
        ("mlp", {"hidden": [2]}, nn.CrossEntropy, "classification", {"y": ()}),
        ("gpt", GPT, nn.CrossEntropy, "language_model", {}),
    ],
)
def test_a_built_in_model_and_its_loss_imply_a_task(name, options, loss, task, targets):
    ops = mpidl.create_ops("numpy")
    model = nn.Model(build_layers(name, (3,), 5, options), (3,), ops)
    adam = optim.Adam(model.parameters, ops, eps=0.25)
    sync = fleet.DistributedStrategy("gossip").settings()
    config, inputs = saving.describe_loop(model, loss(ops), adam, sync)
    spec = msgspec.convert(inputs, InputSpec)
    assert (config["model"]["name"], config["optim"]["eps"], spec.task) == (name, 0.25, task)
    assert config["loss"]["name"] == ("mse" if task == "regression" else "cross_entropy")
    assert [(field.name, field.shape) for field in spec.features] == [("x", (3,))]
    assert {field.name: field.shape for field in spec.target.fields if field.name != "x"} == targets
    assert loss is nn.MSELoss or spec.target.classes == 5
    assert config["sync"]["strategy"] == "gossip"
    assert not saving.describe_loop(nn.Model([nn.Dense(2)], (3,), ops), loss(ops), adam, sync)[1]
    custom_rule = type("Rule", (optim.Adam,), {})(model.parameters, ops, eps=0.25)
    for unknown in None, type("Custom", (loss,), {})(ops):
        config, inputs = saving.describe_loop(model, unknown, custom_rule, sync)
        assert not inputs and "eps" not in config["optim"]


def test_the_recipe_depends_on_the_optimizer():
    def run(context):
        fleet.init("local_sgd")
        for rule, name in (optim.SGD, "sgd"), (optim.LAMB, "adam"):
            config = saving.configure_loop(build(rule).optimizer, fleet.ranks.chosen())
            assert config.optim.name == name

    run_program((0,), run)


def test_rank_0_adds_the_origin():
    def run(context):
        plain = build()
        state = optim.RunState({"a": np.ones(1)}) if context.rank else 0
        paths = plain.save("a.h5"), plain.save("b.h5", value=(state,))
        return *paths, build(others={"head": plain}).save("c.h5")

    metas = [ckpt.read_checkpoint(path).meta for path in run_program((0, 0), run)[0]]
    assert all(len(meta.origins) == 1 and meta.network for meta in metas)


def test_a_description_that_cannot_be_stored_does_not_lose_the_job(monkeypatch, capfd):
    def run(context):
        optimizer = build()
        return optimizer.resume(optimizer.save("run", 3)).step

    def complete(self, meta, path):
        return msgspec.structs.replace(meta, inputs={"x": object()})

    monkeypatch.setattr(ModelDescriber, "complete", complete)
    assert run_program((0, 0), run) == [3, 3]
    assert capfd.readouterr().err.count("no model description") == 1


def test_a_loop_locks_the_folder_of_the_checkpoints_but_no_file(monkeypatch):
    def run(context):
        optimizer = build()
        assert optimizer.resume("new") is None and optimizer.resume("new.h5") is None
        assert optimizer.save("run", 2).parent == inner
        assert optimizer.resume("run").step == 2
        assert optimizer.resume(optimizer.save("one.h5", 3)).step == 3

    def before_restore(self, folder, context, *, will_save):
        calls.append((folder, will_save))

    calls, permissions = [], []
    (inner := Path("run/checkpoints")).mkdir(parents=True)
    monkeypatch.setattr(LoopLock, "before_restore", before_restore)
    monkeypatch.setattr(LoopLock, "before_save", lambda *given: calls.append(given[1:3]))
    monkeypatch.setattr(loops, "require_permission", lambda name, _: permissions.append(name))
    run_program((0,), run)
    assert calls == [(Path("new"), True), (inner, 2), (inner, False)]
    assert permissions.count("train") >= 4


@pytest.mark.parametrize(
    ("saved", "ranks", "resumed", "terms"),
    [
        ({}, 2, {"layers": [nn.ReLU]}, ["saved from another model"]),
        ({"compression": "topk"}, 2, {}, ["compression was"]),
        ({}, 3, {}, ["values.own", "each of 2 ranks"]),
        ({}, 2, {}, []),
    ],
)
def test_a_resume_names_each_loss_once(saved, ranks, resumed, terms, capfd):
    def save(context):
        fleet.init(**saved)
        optimizer = build()
        optimizer.step(0.1, count=1)
        optimizer.save("one.h5", own=context.rank, common=[1, (2, {"a": 3})])

    def resume(context):
        return build(layers=[make() for make in resumed.get("layers", ())]).resume("one.h5").values

    run_program((0, 0), save)
    capfd.readouterr()
    for rank, restored in enumerate(run_program((0,) * ranks, resume)):
        assert restored.pop("own", None) == (rank if ranks == 2 else None)
        assert restored == {"common": [1, (2, {"a": 3})]}
    log = capfd.readouterr().err
    assert all(log.count(term) == 1 for term in terms) and bool(log) == bool(terms)


def test_the_first_different_parameter_is_named():
    def run(context):
        build(layers=[nn.Dense(4)]).save("one.h5")
        for layers, shape in ([nn.Dense(5)], r"of shape \(2, 5\)"), ([], "missing"):
            with raises(CheckpointError, match=rf"dense2.weight is {shape} .* shape \(2, 4\) in"):
                build(layers=layers).resume("one.h5")

    run_program((0,), run)


def test_a_loop_that_resumes_a_run_is_told_its_normalization(capfd):
    x = np.float32([[0, -2, 1, 1, 7], [2, 2, 3, 3, 9]] * 4)
    model = {"name": "mlp", "hidden": [2]}
    options = {"epochs": 1, "validation": None, "test": None, "verbose": False}
    mpidl.fit(x, np.arange(8) % 2, model=model, optim={"name": "adam"}, output="run", **options)

    def run(context):
        net = nn.Model(build_layers("mlp", (5,), 2, {"hidden": [2]}), (5,), fleet.create_ops())
        fleet.distributed_optimizer(optim.Adam(net.parameters, net.ops), net).resume("run")

    run_program((0, 0), run)
    log = capfd.readouterr().err
    assert log.count("was trained on") == log.count("mean 1, 0, 2, 2 and std 1, 2, 1, 1:") == 1


def test_a_resume_continues_the_counts_of_each_network():
    class Listener(phases.LoopListener):
        def on_resume(self, step):
            announced.append(step)

    def run(context):
        with build() as head, build(others={"head": head}) as first:
            for epoch in first.iterate_epochs("data", 2, epochs=2):
                for _ in epoch:
                    head.step(0.1, count=1)
                    first.save("run", keep=3)
            first.save("one.h5", 9 + context.rank, keep=1)
        phases.loop_listeners.append(Listener())
        with build() as head, build(others={"head": head}) as first:
            assert first.resume("one.h5").step == 9 and head.optimizer.count == 6
            head.step(0.1, count=1)
            assert ckpt.read_checkpoint(head.save("head.h5")).meta.step == 7

    announced = []
    run_program((0, 0), run)
    assert list_steps("run") == list_steps("run/head") == [6, 5, 4] and announced == [6, 6]


@pytest.mark.parametrize("call", ["save", "resume", "close", "iterate_epochs"])
def test_collectives_are_rejected_within_an_asynchronous_round(call):
    def run(context):
        fleet.init("hogwild")
        optimizer = build()
        arguments = {"close": (), "iterate_epochs": ("data", 2)}.get(call, ["run"])
        for _ in optimizer.iterate_steps(1):
            with raises(ConfigError, match=f"{call} needs all ranks"):
                getattr(optimizer, call)(*arguments)

    run_program((0,), run)


def test_each_folder_has_its_own_values():
    def run(context):
        optimizer = build()
        for folder in "ab":
            assert finish_loop(optimizer, folder, **{folder: 1}) == {folder: 1}
        optimizer = build()
        for folder in "ab":
            optimizer.resume(folder)
            assert optimizer.loop_values == {folder: 1}
            optimizer.loop_values[folder] = 2
        for _ in optimizer.iterate_epochs("data", 3, epochs=2, folder="a"):
            assert optimizer.loop_values == {"a": 2}
            break
        assert finish_loop(optimizer, "a") == {"a": 1}  # the edit was never saved
        for epoch in optimizer.iterate_epochs("data", 3, epochs=2, folder="b"):
            for _ in epoch:
                assert optimizer.loop_values == {"b": 2}
                optimizer.resume("a")
            optimizer.resume("a")
        optimizer.resume(ckpt.list_checkpoints(Path("a"))[0])  # a file only gives weights
        assert optimizer.loop_values == finish_loop(build(), "b", 2) == {"b": 2}
        assert not phases.loop_listeners

    run_program((0,), run)


def test_a_value_of_some_ranks_is_not_mistaken_for_rank_0s(capfd):
    def save(context):
        with build() as optimizer:
            finish_loop(optimizer, "run", **{"some": context.rank} if context.rank < 2 else {})

    def resume(context):
        fleet.init()
        optimizer = build()
        optimizer.resume("run")
        return optimizer.loop_values

    run_program((0, 0, 0), save)
    assert run_program((0, 0), resume) == [{"some": 0}, {}]
    assert capfd.readouterr().err.count("only rank 0 gets its 'some'") == 1


def test_another_order_of_the_samples_is_rejected_and_another_thread_is_ignored(capfd):
    def run(context):
        with build() as optimizer:
            for epoch in optimizer.iterate_epochs("data", 2, epochs=1, folder="run"):
                list(epoch)
                thread = start_thread(target=phases.note_step, args=(os, 0.1))
                thread.start()
                thread.join()
            with raises(CheckpointError, match="global_batch=2, but now has 3.* other samples"):
                next(optimizer.iterate_epochs("data", 3, epochs=2, folder="run"))

    start_thread = threading.Thread
    run_program((0,), run)
    assert "warning" not in capfd.readouterr().err


def test_device_arrays_keep_their_shapes_and_containers(monkeypatch):
    class DeviceArray(np.ndarray):
        pass

    class Ops:
        to_host = staticmethod(np.array)
        to_device = staticmethod(lambda array: np.atleast_1d(array).view(DeviceArray))

    monkeypatch.setattr(values, "is_device", lambda value: isinstance(value, DeviceArray))
    codec = values.ValueCodec(Ops)
    raw = codec.encode_all({"best": {"a": [np.array(2.0).view(DeviceArray)]}})["best"]
    section = optim.RunState({"best": np.frombuffer(raw, np.uint8)})
    (restored,) = codec.decode_all(section, Path())["best"]["a"]
    assert (type(restored), restored.shape, restored) == (
        DeviceArray,
        (),
        2,
    )


@pytest.mark.parametrize("resumes_first", [False, True])
def test_a_subclass_can_edit_the_values_that_a_loop_resumes(resumes_first):
    class Migrating(fleet.DistributedOptimizer):
        def resume(self, path):
            resumed = super().resume(path)
            resumed.values.update(new=resumed.values.pop("old"), jobs=resumed.values["jobs"] + 1)
            return resumed

    def run(context):
        with build() as first:
            finish_loop(first, "run", old=5, jobs=1, other=0)
        optimizer = Migrating(first.optimizer, first.model)
        if resumes_first:
            optimizer.resume("run")
            optimizer.loop_values["other"] = 1
        return finish_loop(optimizer, "run", 2)

    assert run_program((0,), run) == [{"new": 5, "jobs": 2, "other": resumes_first}]


def test_a_warm_start_in_an_emptied_folder_has_no_values():
    def run(context):
        optimizer = build()
        finish_loop(optimizer, "run", best=0.5)
        optimizer.resume("run").path.rename("archived.h5")
        return finish_loop(optimizer, "run")

    assert run_program((0,), run) == [{}]
