"""The rules of the asynchronous strategies apart from the updates: claims, limits and counts."""

from unittest.mock import Mock

import numpy as np
import pytest
from numpy.testing import assert_allclose

from mpidl import optim
from mpidl.errors import ConfigError
from mpidl.nn.rows import TableRows
from mpidl.options import Place
from mpidl.sync import STRATEGIES, RunInfo, StepScalars
from mpidl.sync.asynchronous import corrections, hogwild
from mpidl.sync.asynchronous.gossip import AsyncGossip
from mpidl.sync.asynchronous.parameter_server import protocol
from mpidl.sync.asynchronous.parameter_server.layout import ServerLayout
from tests.support.raising import raises
from tests.support.strategies.traced import build_parameters, start_strategy
from tests.support.thread_nodes import on_nodes

SERVERS = ["parameter_server", "one_sided_server"]
NAMES = [*SERVERS, "hogwild", "async_gossip"]


def start(name, context, has_tables=False, optimizer=optim.SGD, **options):
    parameters = build_parameters(8, has_tables=has_tables)
    return start_strategy(name, options, parameters, context, optimizer)


def iterate(strategy, budget):
    strategy.begin_epoch(budget)
    strategy.serve()
    yield from iter(strategy.next_step, None)
    strategy.end_epoch()


@pytest.mark.parametrize("name", NAMES)
def test_what_each_strategy_declares(name):
    kind = STRATEGIES[name]
    features = kind._features(kind.Options())
    assert features["asynchronous"] and not kind.runs_in_lockstep(kind.Options())
    assert features.get("optimizing_server", False) == (name == SERVERS[0])
    assert not features["remote_windows"]
    assert features.get("shared_windows", False) == (name == "hogwild")
    kind.check(kind.Options(), RunInfo(ranks=0))
    for ranks, remedy in [(1, "start 2 ranks"), (2, "at most 1")] * (name in SERVERS):
        with raises(ConfigError, setting="sync.servers", match=remedy):
            kind.check(kind.Options(servers=2), RunInfo(ranks=ranks))


def test_the_options_of_a_server_are_features():
    kind, keys = STRATEGIES[SERVERS[0]], ("no_staleness", "several_servers")
    for options, expected in ({"staleness": 0}, [1, 0]), ({"staleness": 1, "servers": 2}, [0, 1]):
        assert [*map(kind._features(kind.Options(**options)).get, keys)] == expected


@pytest.mark.parametrize("name", NAMES)
def test_the_corrections_follow_the_checkpoint(name):
    def run(context):
        strategy = start(name, context)
        rule = strategy._corrections
        assert rule.is_enabled
        strategy.load_state(optim.RunState())
        assert rule.is_enabled
        strategy.load_state(optim.RunState({"legacy_updates": np.ones(1)}))
        assert not rule.is_enabled and "legacy_updates" in strategy.state().shared

    on_nodes((0, 0, 0), run)


def test_the_noise_is_estimated_at_an_interval(monkeypatch):
    counts = []
    monkeypatch.setattr(corrections, "estimate_noise", lambda _, count: counts.append(count) or 0.5)
    parameters, every = build_parameters(8), corrections.ESTIMATE_EVERY
    adam = optim.Adam(parameters, parameters.ops)
    for workers in 1, 2:
        rules = [corrections.UpdateCorrections(workers, True) for _ in range(3)]
        for adam.count in range(0, 4 * every + 1, 2):
            rules[0].rate_factor(adam, 2)
        assert rules[1].look_ahead(adam) == pytest.approx(0.9 * (2 * workers - 1))
        assert (rules[2].node_factor(workers), rules[2].look_ahead(None)) == (workers, 0)
    assert counts == [0, every, 2 * every]


@pytest.mark.parametrize("servers", [1, 2, 3, 5, 9])
def test_each_element_has_one_server_and_dense_ones_are_spread_evenly(servers):
    parameters = build_parameters(40, has_tables=True)
    layouts = [ServerLayout.of(parameters, index, servers) for index in range(servers)]
    owned = [index for layout in layouts for piece in layout.pieces for index in range(*piece)]
    assert sorted(owned) == [*range(parameters.length)]
    assert all(start < stop for layout in layouts for start, stop in layout.dense + layout.pieces)
    assert np.ptp([layout.dense_length for layout in layouts]) <= 1


def test_a_worker_that_has_left_or_joined_again_gets_no_answer():
    clocks = protocol.Clocks(None)
    for forget in clocks.leave, clocks.join, lambda worker: clocks.restart([]):
        clocks.ask(3)
        forget(3)
        assert not clocks.release()


@pytest.mark.parametrize("staleness", [0, 1])
def test_a_used_up_step_advances_the_clock_and_adds_no_staleness(staleness):
    def run(context):
        strategy, served = start(SERVERS[0], context, staleness=staleness), []
        strategy._on_served_gradient = served.append
        for ticket in [ticket for _ in range(2) for ticket in take_epoch(strategy)]:
            taken.append((ticket, context.rank))
        return served, strategy.report()

    def take_epoch(strategy):
        for ticket in iterate(strategy, 8):
            strategy.context.comm.job.sleep(0.01)
            yield ticket
            if strategy.context.rank or ticket > 5:
                strategy.apply_gradients(0.1, None)

    taken = []
    served, report = on_nodes((0, 0, 0), run, latency=0)[2]
    assert served == [*range(1, 9)] * 2 and sum(rank for _, rank in taken) == 8
    assert report["applied"] == 10 and max(report["staleness"]) <= 2 * staleness


@pytest.mark.parametrize("name", SERVERS)
@pytest.mark.parametrize("threads", [False, True])
def test_an_overlapping_worker_lacks_exactly_its_last_update(name, threads):
    def run(context):
        options = {"overlap": True}
        strategy = start_strategy(name, options, build_parameters(8), context, momentum=0)
        assert strategy._corrections.overlap == threads
        seen = []
        for _ in range(2):  # without `synchronize`, so an epoch must begin with a pull
            for _ in iterate(strategy, 3):
                seen.append(strategy.parameters.values[0])
                strategy.parameters.gradients[...] = -1
                strategy.apply_gradients(1, strategy.optimizer.step)
            strategy.parameters.values[...] = 0
        assert strategy.report()["staleness"] == ({0: 2, 1: 4} if threads else {0: 6})
        return seen

    expected = [1, 1, 2, 4, 4, 5] if threads else [1, 2, 3, 4, 5, 6]
    assert on_nodes((0, 0), run, threads=threads)[0] == expected


@pytest.mark.parametrize("name", SERVERS)
def test_the_end_of_an_epoch_ends_a_claim_and_each_load_is_counted(name):
    def run(context):
        strategy = start(name, context)
        versions = [strategy._master_copy_version]
        strategy.begin_epoch(5)
        strategy.serve()
        strategy.next_step()
        strategy.end_epoch()
        with raises(ConfigError, match="must assign"):
            strategy.apply_gradients(0.1, None)
        for load in bool, strategy.synchronize, strategy.start:
            load()
            versions.append(strategy._master_copy_version)
        assert len(set(versions)) == 4 - (name == SERVERS[1] and strategy.serves)

    on_nodes((0, 0), run)


def test_a_table_counts_its_own_updates_and_bytes_across_a_restart():
    def run(context):
        strategy = start(SERVERS[0], context, True, optim.SparseAdam, staleness=0)
        tables, ids = strategy.parameters.tables, np.array([1, 4])
        before = strategy.parameters.value("users").copy()
        for _ in range(2):
            for ticket in iterate(strategy, 3):
                for part in ids[1:], ids, ids[[1, 0, 1]]:  # each row travels once in a step
                    tables.fetch("users", part)
                tables.gradients = {"users": TableRows(ids, np.ones((2, 2)))} if ticket else {}
                strategy.apply_gradients(0.1, None)
            state = strategy.state()
            strategy._table_counts.clear()
            strategy.load_state(state)
        strategy.synchronize()
        # With the right bias correction, a constant gradient moves a weight by the learning rate.
        assert_allclose((before - strategy.parameters.value("users"))[ids], 0.4, 1e-5)
        return strategy.report_sent() - (strategy.server or strategy.worker).sent

    assert on_nodes((0, 0), run) == [6 * (16 + 16) + 4 * (16 + 32), 6 * 32]


def test_a_burst_claims_the_remaining_steps_and_has_their_mean_staleness():
    def run(context):
        strategy, job = start("hogwild", context), context.comm.job
        strategy.begin_epoch(9)
        job.sleep(0.01 * context.rank)
        tickets = strategy._begin_burst(7 if context.rank else 2)
        if context.is_root:
            strategy.apply_gradients(0.1, strategy.optimizer.step)
            job.sleep(0.02)
        strategy._end_burst(min(len(tickets), 6))
        assert not strategy._begin_burst(3)
        strategy._end_burst(0)
        strategy.end_epoch()
        counted = dict(strategy.staleness)
        for _ in iterate(strategy, 1):
            strategy.apply_gradients(0.1, strategy.optimizer.step)
        assert strategy.report()["applied"] == 9
        return tickets, counted

    assert on_nodes((0, 0), run, latency=0) == [(range(2), {3: 2}), (range(2, 9), {0: 6})]


def test_gossip_completes_its_averages_if_a_loop_synchronizes_within_an_epoch():
    def run(context):
        strategy = start_strategy("async_gossip", {}, build_parameters(8), context, momentum=0)
        strategy.begin_epoch(99)
        strategy.next_step()
        strategy.parameters.gradients[...] = -2 * context.rank
        strategy.apply_gradients(1, strategy.optimizer.step)
        strategy.synchronize()
        assert not strategy._engine.is_open and strategy.parameters.values[0] == pytest.approx(2)

    on_nodes((0, 1), run)


def test_a_server_ignores_the_overlap_of_all_reduce():
    for value in "auto", "off", "thread", "layers", True, False:
        notes = []
        place = Place(("sync",), str, notes.append)
        values = STRATEGIES[SERVERS[0]].Options.read_values({"overlap": value}, place)
        assert (values["overlap"], len(notes)) == (value is True, value in ("thread", "layers"))


def test_a_message_is_padded_to_whole_words():
    for count in 0, 1, 2, 37:
        message = protocol.ServerMessage(count, np.dtype("f4"))
        assert (message.body.size, message.words.nbytes) == (count, 40 + 4 * (count + count % 2))


def test_a_worker_sends_a_body_only_with_its_gradients():
    def run(context):
        strategy = start(SERVERS[0], context, servers=2)
        assert strategy.report()["sent_bytes"] == 0
        for _ in iterate(strategy, 3):
            strategy.apply_gradients(0.1, None)
        headers = 2 * (3 + 2) * 40  # each server also gets the first request and the last
        assert strategy.report()["sent_bytes"] == 3 * strategy.parameters.values.nbytes + headers

    on_nodes((0, 0, 0), run)


@pytest.mark.parametrize("name", ["one_sided_server", "async_gossip"])
def test_a_step_has_at_most_one_update_and_a_skipped_step_changes_nothing(name):
    def run(context):
        parameters, seen = build_parameters(8), []
        strategy = start_strategy(name, {}, parameters, context, momentum=0.5)
        strategy.begin_epoch(9)
        strategy.serve()
        for has_update in [True, False, False, True] * context.is_root:
            strategy.next_step()
            seen.append(parameters.values[0])
            if has_update:
                parameters.gradients[...] = -1
                strategy.apply_gradients(2, strategy.optimizer.step)
                with raises(ConfigError, match="must assign"):
                    strategy.apply_gradients(2, strategy.optimizer.step)
        strategy.end_epoch()
        strategy.synchronize()
        for _ in iterate(strategy, 4):
            context.comm.job.sleep(0.001)
            assert parameters.values[0] == 3.5
        return seen

    looks_ahead = name in SERVERS
    assert on_nodes((0,) * (2 + looks_ahead), run)[0] == [1, 2 + looks_ahead / 2, 2, 2]


@pytest.mark.parametrize(("servers", "clip_norm"), [(1, 0), (1, 2), (2, 2)])
def test_without_staleness_rows_are_weighted_and_clipped_like_dense_gradients(servers, clip_norm):
    def run(context):
        parameters, rank = build_parameters(8, has_tables=True), context.rank
        options = {"staleness": 0, "servers": servers}
        strategy = start_strategy(SERVERS[0], options, parameters, context, momentum=0)
        before = parameters.values.copy()
        if strategy.serves:
            strategy.server.clip_norm = clip_norm
        for _ in iterate(strategy, 2):
            parameters.gradients[0] = 4
            rows = TableRows(np.array([rank, 6]), np.full((2, 2), 4.0))
            parameters.tables.gradients = {"users": rows}
            if rank:  # the other worker keeps the default, one sample
                strategy.sums = StepScalars(count=3)
            strategy.apply_gradients(1, None)
        strategy.synchronize()
        owned = sum(stop - start for start, stop in strategy.partition)
        assert context.comm.allreduce(owned) == parameters.length
        return (before - parameters.values)[before != parameters.values]

    mean = np.array([4, 1, 1, 3, 3, 4, 4])
    expected = mean * (clip_norm / np.linalg.norm(mean) or 1)
    assert_allclose(on_nodes((0,) * (2 + servers), run)[0], expected)


@pytest.mark.parametrize("name", [SERVERS[0], "hogwild"])
def test_the_adaptive_step_of_a_row_is_not_divided_by_the_workers(name):
    def run(context):
        strategy = start(name, context, True, optim.Adagrad)
        parameters = strategy.parameters
        before = parameters.value("users")[:2, 0].copy()
        for ticket in iterate(strategy, 2):
            parameters.tables.gradients = {"users": TableRows(np.array([ticket]), np.ones((1, 2)))}
            strategy.apply_gradients(0.3 * ticket, strategy.optimizer.step)
        strategy.synchronize()
        return before - parameters.value("users")[:2, 0]

    assert_allclose(on_nodes((0, 0, 0), run)[0], [0, 0.3], 1e-5)


def test_a_table_that_is_used_whole_stays_current_without_further_lookups(monkeypatch):
    def run(context):
        parameters, seen = build_parameters(8, has_tables=True), []
        strategy = start_strategy(SERVERS[0], {}, parameters, context, momentum=0)
        strategy.optimizer.count = 5
        strategy.load_state(optim.RunState())  # without the counts of tables
        tables = parameters.tables
        for ticket in iterate(strategy, 3):
            for _ in range(2 * (ticket != 1)):
                tables.fetch("items", None)
            seen.append(parameters.value("items")[4, 2])
            tables.gradients = {"items": TableRows(None, -np.ones((5, 3)))}
            strategy.apply_gradients(1, None)
            tables.fetch("users", np.array([1]))  # between steps, nothing is pulled
        strategy.meet(StepScalars())
        assert strategy._table_counts == {"users": 5, "items": 8}
        return strategy.server.rows.sent if strategy.serves else np.diff(seen).tolist()

    monkeypatch.setattr("mpidl.nn.rows.logger", logger := Mock())
    assert on_nodes((0, 0), run) == [[1, 1], 3 * 120] and logger.info.call_count == 1


@pytest.mark.parametrize(("limit", "most"), [(1, 1), (336, 2), (1 << 20, 3)])
def test_a_server_waits_for_a_response_only_at_its_memory_limit(limit, most, monkeypatch):
    def run(context):
        strategy = start(SERVERS[0], context, staleness=0)
        context.comm.job.rng.choice = lambda choices: choices[-1]  # no message arrives at once
        for _ in iterate(strategy, 9):
            context.comm.job.sleep(0.01)
            strategy.apply_gradients(0.1, None)

    def free_message(server, original=protocol.ShardServer._free_message):
        buffers.add(message := original(server))  # of 168 bytes
        return message

    buffers = set()
    monkeypatch.setattr(protocol, "OUTBOX_BYTES", limit)
    monkeypatch.setattr(protocol.ShardServer, "_free_message", free_message)
    on_nodes((0,) * 4, run)
    assert len(buffers) == most


@pytest.mark.parametrize("nodes", [(0, 0), (0, 1)], ids=str)
def test_only_a_plain_loop_of_hogwild_on_several_nodes_is_rejected(nodes):
    def run(context):
        strategy = start("hogwild", context)
        for _ in iterate(strategy, 4):
            strategy.apply_gradients(0.1, strategy.optimizer.step)
        strategy.synchronize()
        try:
            strategy.apply_gradients(0.1, strategy.optimizer.step)
        except ConfigError as error:
            return "iterate_steps" in error.remedy
        return False

    assert on_nodes(nodes, run) == [bool(nodes[1])] * 2


@pytest.mark.parametrize(
    ("seconds", "judged", "warnings"), [(0.02, 6, 0), (0, 6, 1), (0, 12, 1), (0, 13, 0)]
)
def test_hogwild_warns_once_if_it_skips_most_of_many_averages(
    seconds, judged, warnings, monkeypatch, capfd
):
    def run(context):
        strategy = start("hogwild", context, average_every=1)
        for _ in range(2):
            for _ in iterate(strategy, 12):
                context.comm.job.sleep(seconds)
                strategy.apply_gradients(0.1, strategy.optimizer.step)

    monkeypatch.setattr(hogwild, "MIN_JUDGED_AVERAGES", judged)
    on_nodes((0, 1), run, latency=0)
    assert capfd.readouterr().err.count("has skipped") == warnings


def test_gossip_cycles_through_its_hops_at_each_period(monkeypatch):
    def run(context):
        strategy = start("async_gossip", context, period=3)
        strategy.begin_epoch(12)
        for ticket in iter(strategy.next_step, None) if context.is_root else ():
            taken.append(ticket)
            strategy.apply_gradients(0.1, strategy.optimizer.step)

    def average(strategy, partner):
        partners[len(taken)] = partner
        yield []

    taken, partners = [], {}
    monkeypatch.setattr(AsyncGossip, "_average", average)
    on_nodes((0,) * 5, run)
    assert partners == {3: 2, 6: 4, 9: 1, 12: 2}


@pytest.mark.parametrize("name", ["hogwild", "async_gossip"])
@pytest.mark.parametrize("late", [0, 1])
def test_synchronize_waits_for_the_update_of_a_late_rank(name, late):
    def run(context):
        parameters = build_parameters(8)
        strategy = start_strategy(name, {}, parameters, context, momentum=0)
        strategy.begin_epoch(9)
        if context.rank == late:
            strategy.next_step()
            context.comm.job.sleep(0.01)
            parameters.gradients[...] = -1
            strategy.apply_gradients(3, strategy.optimizer.step)
        strategy.synchronize()
        return parameters.values[0]

    assert on_nodes((0, 0, 1), run, threads=False) == pytest.approx([2] * 3)
