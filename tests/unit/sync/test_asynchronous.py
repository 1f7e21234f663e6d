"""What each asynchronous strategy guarantees, over several epochs and in seeded orders."""

from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
from numpy.testing import assert_allclose

from mpidl import optim
from mpidl.comm import phases
from mpidl.errors import ConfigError
from mpidl.nn.rows import TableRows
from mpidl.sync import StepScalars, mean_and_largest
from mpidl.sync.asynchronous import memory, node_average, rounds
from mpidl.sync.asynchronous.corrections import UpdateCorrections
from mpidl.sync.asynchronous.gossip import AsyncGossip
from mpidl.sync.asynchronous.rounds import StepRound, steps_until_multiple
from tests.support.raising import raises
from tests.support.strategies.devices import fresh_gpus
from tests.support.strategies.traced import TracedRun, build_parameters, start_strategy
from tests.support.thread_nodes import on_nodes

SERVERS = ["parameter_server", "one_sided_server"]
NAMES = [*SERVERS, "hogwild", "async_gossip"]
PLACES = {
    "one node": {"nodes": (0, 0, 0, 0)},
    "two nodes": {"nodes": (0, 0, 1, 1)},
    "no threads": {"nodes": (0, 1, 0, 1), "threads": False},
}
places = pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
EPOCHS = range(3)
TINY = 1e-9


@pytest.fixture(params=[0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 12))])
def seed(request, monkeypatch):
    for module in (memory, node_average):
        monkeypatch.setattr(module, "BLOCK", 328)  # the parameters take two or three blocks
    return request.param + len(request.node.name)


def check_updates(run):
    """After each epoch, all ranks have each update exactly once."""
    for (epoch, _), change in run.synchronized.items():
        gradients = [step.gradient for step in run.steps if step.epoch <= epoch]
        assert np.abs(change + sum(gradients)).max() < TINY
    for step in run.steps:
        first = run.of_epoch(step.epoch)[0].index
        assert (np.abs(step.seen[:first] - 1) < TINY).all()
        assert (np.abs(step.seen[step.index : run.length]) < TINY).all()
    for report in run.reports:
        assert report["applied"] == sum(report["staleness"].values()) == len(run.steps)
        assert 0 <= min(report["staleness"]) <= max(report["staleness"]) < run.length


def count_steps(run, epoch):
    counts = Counter(step.rank for step in run.of_epoch(epoch))
    return [counts[rank] for rank in range(run.workers)]


@places
@pytest.mark.parametrize("name", NAMES)
def test_each_step_is_taken_once_and_no_rank_waits_for_a_slow_one(name, place, seed):
    run = TracedRun(name, **place, seed=seed, lengths=(3, 5, 4), delays=(0.001, 0.06))
    check_updates(run)
    for epoch, length in enumerate(run.lengths):
        expected = list(range(length * run.workers))
        if name == "hogwild" and not run.threads:  # each node has half of the steps
            expected = [ticket // 2 * 2 for ticket in expected]
        assert sorted(step.ticket for step in run.of_epoch(epoch)) == expected
        assert count_steps(run, epoch)[(epoch + seed) % run.workers] < length


@places
@pytest.mark.parametrize("name", NAMES)
def test_a_rank_can_leave_an_epoch_or_cancel_it_for_all(name, place, seed):
    def on_epoch(strategy, epoch):
        strategy._must_cancel = lambda: epoch == 1 and strategy.context.is_root

    def leaves(strategy, step):
        return step.rank == 0 and step.epoch < 2

    options = (
        {"staleness": 1} if name in SERVERS else {"average_every": 2} if name == "hogwild" else {}
    )
    settings = {"lengths": (4, 9, 3), "delays": (0.01, 0.01), "options": options}
    run = TracedRun(name, **place, **settings, seed=seed, on_epoch=on_epoch, on_step=leaves)
    check_updates(run)
    unused = [length * run.workers - len(run.of_epoch(n)) for n, length in enumerate(run.lengths)]
    assert unused[0] <= 3 < 9 <= unused[1] and unused[2] == 0  # a rank claims steps in advance


@pytest.mark.parametrize("name", SERVERS)
def test_a_server_can_cancel_an_epoch(name, seed):
    def on_epoch(strategy, epoch):
        job = strategy.context.comm.job
        deadline = job.now + 0.01
        strategy._must_cancel = lambda: epoch == 1 and strategy.serves and job.now > deadline

    settings = {"lengths": (2, 20, 2), "delays": (0.005, 0.005)}
    run = TracedRun(name, (0, 0, 0), **settings, seed=seed, on_epoch=on_epoch)
    check_updates(run)
    assert len(run.of_epoch(1)) < 20 and len(run.of_epoch(2)) == 4


# --- parameter servers ---
def find_lead(run, step):
    """Return how many rounds before a pass the oldest update is that its parameters lack."""
    lacking = [other.clock for other in run.of_epoch(step.epoch) if step.seen[other.index] < 0.5]
    return step.clock - min(lacking)


@pytest.mark.parametrize("name", SERVERS)
@pytest.mark.parametrize(
    ("nodes", "options"),
    [
        ((0, 0, 0), {"staleness": 1}),
        ((0, 0, 0, 0, 0), {"staleness": 2, "servers": 2}),
        ((0, 1, 1, 0), {"staleness": 1, "servers": 2}),
        ((0, 1, 1), {"staleness": 2, "overlap": True}),
    ],
    ids=str,
)
def test_the_staleness_bound_holds_and_is_reached_in_every_epoch(name, nodes, options, seed):
    run = TracedRun(name, nodes, options, seed, lengths=(5, 4, 4), delays=(0.001, 0.03), latency=0)
    check_updates(run)
    bound, overlap = options["staleness"], options.get("overlap", False)
    for epoch in EPOCHS:
        assert bound <= max(find_lead(run, step) for step in run.of_epoch(epoch)) <= bound + overlap
    for step in run.steps:  # a worker sees its own updates, except for one that is in flight
        own = [other.index for other in run.of_epoch(step.epoch) if other.rank == step.rank]
        assert (np.abs(step.seen[own[: max(step.clock - overlap, 0)]] - 1) < TINY).all()


@pytest.mark.parametrize(
    ("name", "options"),
    [*((name, {}) for name in NAMES[:3]), *((name, {"staleness": 1}) for name in SERVERS)],
    ids=str,
)
def test_the_report_counts_the_updates_that_each_gradient_has_missed(name, options, seed):
    order = []
    delays = (0.0101, 0.0353)  # no two passes end together
    nodes = (0,) * (2 + (name in SERVERS))
    settings = {"delays": delays, "latency": 0, "on_step": lambda _, step: order.append(step)}
    run = TracedRun(name, nodes, options, seed, lengths=(4, 3, 2), **settings)
    missed = [position - round(step.seen.sum()) for position, step in enumerate(order)]
    report = run.reports[0]
    assert report["staleness"] == Counter(missed) and "link_bytes" not in report
    assert mean_and_largest(report) == (pytest.approx(np.mean(missed)), max(missed))
    busiest = max(Counter(step.rank for step in order).values())
    messages = {"parameter_server": len(order) + 6, "one_sided_server": 2 * busiest, "hogwild": 0}
    header = 40 * (name == "parameter_server")
    assert report["sent_bytes"] == messages[name] * (run.initial.nbytes + header)


def test_a_paused_worker_holds_nobody_back_and_rejoins(seed):
    def pause(strategy, step):
        if (step.rank, step.clock) == (0, 0):
            strategy.pause()
            strategy.context.comm.job.sleep(0.04)

    settings = {"lengths": (10, 10), "delays": (0.004, 0.004), "latency": 0, "on_step": pause}
    run = TracedRun("parameter_server", (0, 0, 0), {"staleness": 1}, seed, **settings)
    check_updates(run)
    for epoch in (0, 1):
        paused, other = count_steps(run, epoch)
        assert 2 < paused < other - 3 and paused + other == 19


@pytest.mark.parametrize(("servers", "clip_norm"), [(1, 0), (2, 3), (2, 100)])
def test_without_staleness_a_server_equals_one_optimizer(servers, clip_norm, seed):
    rng = np.random.default_rng(seed)
    targets, counts = rng.normal(size=(3, 3, 3, 32)), rng.integers(1, 9, (3, 3, 3))
    present = counts * rng.choice([0.5, 1], counts.shape) * (np.arange(3) == 1)[:, None, None]

    def train(context):
        parameters, rank = build_parameters(32, context.rank), context.rank
        options = {"staleness": 0, "servers": servers}
        strategy = start_strategy("parameter_server", options, parameters, context, momentum=0.5)
        if strategy.serves:
            strategy.server.clip_norm = clip_norm
        for epoch in EPOCHS:
            strategy.begin_epoch(9)
            strategy.serve()
            for clock, ticket in enumerate(iter(strategy.next_step, None)):
                at = epoch, clock, rank
                assert ticket // 3 == clock
                parameters.gradients[...] = parameters.values - targets[at]
                strategy.sums = StepScalars(count=counts[at], present=present[at])
                strategy.apply_gradients(0.1 / (1 + clock), None)
            strategy.end_epoch()
        strategy.synchronize()
        strategy.meet(StepScalars())
        assert strategy.optimizer.count == 9
        return parameters.values, strategy.gather_full(strategy.optimizer.state["momentum"])

    values, momentum = build_parameters(32).values, 0
    for at in np.ndindex(3, 3):
        gradient = counts[at] @ (values - targets[at]) / (present[at].sum() or counts[at].sum())
        gradient *= min(1, (clip_norm or np.inf) / np.linalg.norm(gradient))
        momentum = 0.5 * momentum + gradient
        values -= 0.1 / (1 + at[1]) * momentum
    for result in on_nodes((0, 0, 1, 1, 0)[: 3 + servers], train, seed):
        assert_allclose(result, [values, momentum])


@pytest.mark.parametrize(
    ("name", "compensation"), [*zip(SERVERS, (0, 0), strict=True), (SERVERS[0], 0.3)]
)
def test_workers_that_alternate_follow_the_formulas_of_the_corrections(name, compensation, seed):
    """Each worker has its own momentum, and pulls the parameters that its last update predicts."""
    gradients = np.random.default_rng(seed).normal(size=(2, 6, 32))
    pulled = {}

    def train(context):
        parameters = build_parameters(32, context.rank)
        options = {"delay_compensation": compensation} if compensation else {}
        strategy = start_strategy(name, options, parameters, context, momentum=0.5)
        for epoch in range(2):
            strategy.begin_epoch(6)
            strategy.serve()
            context.comm.job.sleep(0.01 * context.rank)
            for ticket in iter(strategy.next_step, None):
                pulled[epoch, ticket] = parameters.values.copy()
                context.comm.job.sleep(0.02)
                parameters.gradients[...] = gradients[epoch, ticket]
                strategy.apply_gradients(0.2, strategy.optimizer.step)
            strategy.end_epoch()
            strategy.synchronize()
            momentum = strategy.gather_full(strategy.optimizer.state["momentum"])
        return parameters.values, momentum

    results = on_nodes((0, 0, 0), train, seed, latency=0)
    values, momenta = build_parameters(32).values, np.zeros((2, 32))
    for epoch in range(2):
        expected = [values, values]
        for ticket, gradient in enumerate(gradients[epoch]):
            assert_allclose(pulled[epoch, ticket], expected[ticket])
            corrected = gradient + compensation * gradient**2 * (values - expected[ticket])
            momenta[ticket % 2] = 0.5 * momenta[ticket % 2] + corrected
            change = -0.1 * momenta[ticket % 2]
            values = values + change
            expected.append(values + 0.5 * change)
        momenta[:] = momenta.mean(axis=0)
    for result in results:
        assert_allclose(result, [values, momenta[0]])


@pytest.mark.parametrize("staleness", [0, 1])
def test_servers_apply_and_return_the_rows_of_tables(staleness, seed):
    options = {"servers": 2, "staleness": staleness}
    run = TracedRun("parameter_server", (0, 1, 0, 1), options, seed, has_tables=True)
    check_updates(run)
    for step in run.steps:
        limit = step.epoch, step.clock - staleness
        older = [each.gradient for each in run.steps if (each.epoch, each.clock) < limit]
        newer = (step.seen + sum(older))[step.gradient != 0]
        assert newer.min() > -TINY and (staleness or newer.max() < TINY)
    for slot in build_parameters(run.length, has_tables=True).tables.slots.values():
        steps = [step for step in run.steps if step.gradient[slot.start : slot.stop].any()]
        updates = {(step.epoch, step.clock, staleness and step.rank) for step in steps}
        for report in run.reports:
            assert report["state"].shared[f"table_updates:{slot.start}"] == len(updates)
            assert report["count"] == len(run.steps) // (2 - staleness)


# --- gossip ---
@pytest.mark.parametrize(
    ("nodes", "graph", "period", "hops"),
    [
        ((0,) * 5, "exponential", 1, {1, 2, 4}),
        ((0,) * 4, "exponential", 2, {1, 2}),
        ((0, 0, 1, 1), "exponential", 1, {1, 2}),
        ((0,) * 4, "random", 1, {1, 2, 3}),
        ((0, 1, 2), "complete", 1, {1, 2}),
    ],
    ids=str,
)
def test_gossip_keeps_the_mean_and_reaches_every_rank(
    nodes, graph, period, hops, seed, monkeypatch
):
    def average(strategy, partner, original=AsyncGossip._average):
        chosen[strategy.context.rank].append((partner - strategy.context.rank) % len(nodes))
        return original(strategy, partner)

    chosen = [[] for _ in nodes]
    monkeypatch.setattr(AsyncGossip, "_average", average)
    settings = {"lengths": (9, 9), "delays": (0.02, 0.021), "latency": 0}
    run = TracedRun("async_gossip", nodes, {"graph": graph, "period": period}, seed, **settings)
    check_updates(run)
    for rank, own in enumerate(chosen):
        assert set(own) == hops
        due = sum(step.rank == rank for step in run.steps) // period
        assert len(own) == due or (any(nodes) and len(own) >= due // 2)
    assert run.reports[0]["sent_bytes"] == 2 * max(map(len, chosen)) * run.initial.nbytes
    assert 0 < run.reports[0]["spectral_gap"] <= 1 and mean_and_largest(run.reports[0])[1] > 0
    for (epoch, _), change in run.ended.items():
        early = [step.index for step in run.of_epoch(epoch) if step.clock == 0]
        assert_allclose(change[early], 1, atol=0.75)  # without gossip, 0 or the number of ranks


@pytest.mark.parametrize(("nodes", "moved"), [((0, 0), 1 / 2), ((0, 1), 1 / 3)], ids=str)
def test_one_average_moves_both_partners_toward_each_other(nodes, moved, seed):
    def rest(strategy, step):
        strategy.context.comm.job.sleep(0.03)

    settings = {"lengths": (4,), "delays": (0.005, 0.1), "latency": 0, "on_step": rest}
    run = TracedRun("async_gossip", nodes, seed=seed, **settings)
    first, second, third, *_ = (step for step in run.steps if step.rank != seed % 2)
    assert_allclose(second.seen[first.index], 1 + (1 - 2 * moved))
    assert_allclose(third.seen[first.index], 1 + (1 - 2 * moved) ** 2)
    # The slow rank's first pass outlasts three averages of the other rank.
    assert max(run.reports[0]["staleness"]) == 3 and run.reports[0]["staleness"][0] >= 4


# --- Hogwild! ---
@pytest.mark.parametrize("sparse", [False, True])
def test_the_ranks_of_a_node_see_each_update_at_once(sparse, seed):
    def compare(strategy, step):
        finished.append(step)
        seen = strategy.parameters.values - initial
        assert_allclose(seen[[each.index for each in finished]], 1)

    finished, initial = [], build_parameters(45, has_tables=True).values
    options = {"sparse": sparse}
    check_updates(TracedRun("hogwild", (0, 0, 0), options, seed, has_tables=True, on_step=compare))


@pytest.mark.parametrize("threads", [False, True])
@pytest.mark.parametrize(("nodes", "every"), [((0, 1, 2), 1), ((0, 0, 1, 1), 3)], ids=str)
def test_the_nodes_agree_on_all_but_their_latest_updates(nodes, every, threads, seed):
    settings = {"lengths": (9, 9), "delays": (0.03, 0.031), "latency": 0, "threads": threads}
    run = TracedRun("hogwild", nodes, {"average_every": every}, seed, **settings)
    check_updates(run)
    for step in run.steps:
        for other in run.of_epoch(step.epoch):
            if step.ticket - other.ticket > (every + 3) * run.workers:
                assert abs(step.seen[other.index] - 1) < TINY
    count, report = max(nodes) + 1, run.reports[-1]
    averages = report["link_bytes"] / (2 * (count - 1) / count * run.initial.nbytes)
    assert averages == pytest.approx(18 / every, abs=4.1 if threads else 0.1)
    assert report["skipped_averages"] == pytest.approx(max(1 - averages * every / 18, 0), abs=0.01)


@pytest.mark.parametrize("threads", [False, True])
def test_slow_links_lose_no_update_of_hogwild(threads, seed, capfd):
    settings = {"lengths": (16, 16, 4), "delays": (0.001, 0.002), "threads": threads}
    run = TracedRun("hogwild", (0, 1), {"average_every": 1}, seed, has_tables=True, **settings)
    check_updates(run)
    assert capfd.readouterr().err.count("has skipped") == threads
    for key, change in () if threads else run.ended.items():  # the last average has blocked
        assert_allclose(change, run.synchronized[key], atol=TINY)


def test_an_adaptive_step_of_a_row_is_averaged_only_over_the_nodes_that_took_it(seed):
    def train(context):
        parameters = build_parameters(4, has_tables=True)
        strategy = start_strategy("hogwild", {}, parameters, context, optim.Adagrad)
        table = parameters.tables.view("items", parameters.values)
        before, ids = table.copy(), np.array([context.rank, 4])
        parameters.tables.gradients = {"items": TableRows(ids, np.ones((2, 3)))}
        strategy._is_claimed = True
        strategy.apply_gradients(1, lambda rate: np.add.at(table, ids, 1 + context.rank))
        for _ in range(2):  # the second call has no rows to send
            strategy.synchronize()
            # Two lists of 2 ids pass each link, and then 4 rows with their weights are averaged.
            assert strategy.report()["link_bytes"] == pytest.approx(32 + 4 / 3 * 128, abs=1)
        return (table - before)[:, 0]

    assert_allclose(on_nodes((0, 1, 2), train, seed), [[1, 2, 3, 0, 2]] * 3)


# --- all strategies ---
@pytest.mark.parametrize("name", NAMES)
def test_a_strategy_continues_from_loaded_weights_and_optimizer_state(name, seed):
    values, momentum = np.random.default_rng(seed).normal(size=(2, 32))

    def train(context):
        parameters = build_parameters(32, context.rank)
        options = {"servers": 2} if name in SERVERS else {}
        strategy = start_strategy(name, options, parameters, context, momentum=0.5)
        optimizer = strategy.optimizer
        context.comm.job.sleep(0.002 * ((context.rank + seed) % 4))
        strategy.load_values(values)
        assert_allclose(parameters.values, values)
        strategy.load_shard(momentum, optimizer.state["momentum"])
        optimizer.count = 7
        state = strategy.state()
        optimizer.count = 0
        strategy.load_state(state)
        assert optimizer.count == 7
        for budget in (1, 0):
            if name != "hogwild":
                with raises(ConfigError, setting="sync.strategy"):
                    strategy.apply_gradients(1, optimizer.step)
            strategy.begin_epoch(budget)
            strategy.serve()
            for _ in iter(strategy.next_step, None):
                strategy.apply_gradients(strategy.workers, optimizer.step)  # of a zero gradient
            strategy.end_epoch()
        strategy.synchronize()
        assert_allclose(parameters.values, values - momentum / 2)
        mean = strategy.gather_full(optimizer.state["momentum"])
        assert_allclose(mean, momentum * (1 - 0.5 / strategy.workers))

    on_nodes((0, 0, 1, 1), train, seed)


@pytest.mark.parametrize("name", NAMES)
def test_each_update_takes_the_corrected_learning_rate(name, monkeypatch):
    monkeypatch.setattr(UpdateCorrections, "rate_factor", lambda *arguments: 1.5)
    run = TracedRun(name, (0, 0, 0), lengths=(2,))
    assert_allclose(run.synchronized[0, 0][: run.length], 1.5)


@pytest.mark.parametrize("name", [*NAMES, "sparse"])
def test_the_copies_on_gpus_follow_the_shared_weights(name):
    def train(context):
        parameters = build_parameters(16, context.rank, backend="cupy")
        ops, choice = (
            parameters.ops,
            ("hogwild", {"sparse": True}) if name == "sparse" else (name, {}),
        )
        strategy = start_strategy(*choice, parameters, context, momentum=0)
        for epoch in range(2):
            strategy.begin_epoch(4)
            strategy.serve()
            context.comm.job.sleep(0.01 * context.rank)
            for ticket in iter(strategy.next_step, None):
                index = 4 * epoch + ticket
                change = ops.to_host(parameters.values) - initial
                assert_allclose(change[: max(index - 1, 4 * epoch)], 1)
                context.comm.job.sleep(0.02)
                parameters.gradients[...] = ops.to_device(-np.eye(len(initial))[index])
                strategy.apply_gradients(2, strategy.optimizer.step)
            strategy.end_epoch()
            strategy.synchronize()
        assert_allclose(ops.to_host(parameters.values), initial + (np.arange(len(initial)) < 8))
        for values in initial, ops.to_device(-initial):
            context.barrier()
            version = strategy._master_copy_version
            strategy.load_values(ops.to_device(values) if name == SERVERS[0] else values)
            assert strategy._master_copy_version != version
        for load in bool, strategy.synchronize:
            load()
            assert_allclose(ops.to_host(parameters.values), -initial)

    initial = build_parameters(16).values
    with fresh_gpus("devices=1"), pytest.MonkeyPatch.context() as patch:
        patch.setenv("MPIDL_NCCL", "0")
        patch.setenv("MPIDL_GPU_AWARE", "0")
        on_nodes((0,) * (2 + (name in SERVERS)), train, latency=0)


@pytest.mark.parametrize("name", SERVERS)
def test_a_server_reports_the_steps_that_it_serves(name, monkeypatch):
    entered = []
    monkeypatch.setattr(phases, "current", lambda: ("reduce", 10))
    monkeypatch.setattr(phases, "enter", lambda *phase: entered.append(phase))
    TracedRun(name, (0, 0, 0), lengths=(4,), delays=(0.02, 0.03), latency=0)
    assert entered[-2:] == [("update", 13), ("reduce",)]
    assert name != "parameter_server" or entered[::2] == [("update", 10 + n // 2) for n in range(8)]


@pytest.mark.parametrize("is_legacy", [False, True])
@pytest.mark.parametrize("name", SERVERS)
def test_a_run_keeps_its_choice_of_corrections(name, is_legacy):
    def train(context):
        for momentum in (0, 0.5):
            strategy = start_strategy(name, {}, build_parameters(4), context, momentum=momentum)
            state = strategy.state()
            if is_legacy:
                state.set_numbers(legacy_updates=1)
            strategy.load_state(state)
            assert ("legacy_updates" in strategy.state().shared) == is_legacy
            strategy.begin_epoch(6)
            strategy.serve()
            for _ in iter(strategy.next_step, None):
                context.comm.job.sleep(0.01)
                strategy.apply_gradients(0.1, strategy.optimizer.step)
            strategy.end_epoch()
            assert strategy._corrections.is_enabled != is_legacy

    on_nodes((0, 0, 0), train)


def test_a_stopped_round_counts_only_the_steps_that_were_taken(monkeypatch):
    def finish(context):
        job = context.comm.job
        monkeypatch.setattr(rounds, "time", SimpleNamespace(monotonic=lambda: job.now))
        strategy = start_strategy("parameter_server", {}, build_parameters(4), context)
        for stop, done, reached in [(0, 2, 15), (1, 2, 13), (1, 1, 11), (1, 9, 15)]:
            span = StepRound(strategy, 10, 5)
            assert (span.budget, span.reached, span.step_of(5)) == (10, 10, 12)
            job.sleep(0.5)
            sums = span.finish(StepScalars(loss=1, stop=stop * context.is_root), done)
            assert (sums.loss, span.reached) == (3, reached)
        assert span.steps_within(-1e9, 7) == 1 and span.steps_within(1e9 * context.is_root, 7) == 8
        assert span.steps_within(0.35, 7) == 4  # at 10 steps per second

    on_nodes((0, 0, 0), finish)
    assert [steps_until_multiple(step, 0, 4, 6) for step in (0, 3, 4, 6, 11)] == [4, 1, 2, 2, 1]
