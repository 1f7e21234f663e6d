"""The server without sockets and models: errors, limits, lost ranks, versions, draining."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest
from msgspec import structs

from mpidl.comm.context import init
from mpidl.serving.protocol.errors import InvalidRequest, Unavailable
from mpidl.serving.protocol.messages import Buffer, Head, Kind, pack_message, unpack_message
from mpidl.serving.run import _exit_now
from mpidl.serving.server import InferRequest
from mpidl.serving.settings import ServerSettings
from mpidl.storage.journal import AuditedCommand
from tests.support.raising import raises
from tests.unit.serving import helpers
from tests.unit.serving.helpers import Made, rows_of, settle, sums, until, with_server

pytestmark = pytest.mark.ci


def test_loading_an_unchanged_model_keeps_its_statistics(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        await made.infer((0, 1))
        await made.repository.load("m")
        await made.infer((0, 1), (1, 1))
        assert made.server.statistics("m")[0]["inference_count"] == 3

    with_server(tmp_path, test)


def test_requests_that_wait_become_one_batch(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        tasks = [asyncio.create_task(made.infer((0, k), (1, k))) for k in range(6)]
        await settle()
        made.transport.hold = False
        made.transport.release()
        answers = await asyncio.gather(*tasks)
        assert [sums(body) for _, body in answers] == [[k, k + 1] for k in range(6)]
        assert sum(made.transport.batches) == 12 and len(made.transport.batches) < 6
        stats = made.server.statistics("m")[0]
        assert stats["inference_count"] == 12 and stats["inference_stats"]["success"]["count"] == 6
        assert sum(one["compute_infer"]["count"] for one in stats["batch_stats"]) == len(
            made.transport.batches
        )
        _, metrics = await made.post("/metrics", method="GET")
        assert b'nv_inference_count{model="m",version="1"} 12' in metrics

    with_server(tmp_path, test, max_queue_delay_microseconds=1000)


@pytest.mark.parametrize(
    ("path", "tree", "status"),
    [
        ("/v2/models/m/infer", {"inputs": []}, 400),
        ("/v2/models/m/infer", {"inputs": [{}]}, 400),
        ("/v2/models/m/infer", "y", 400),
        ("/v2/models/m/infer", ("FP32", [1, 3], [1, 2, 3]), 400),
        ("/v2/models/m/infer", ("FP32", [2], [1, 2]), 400),
        ("/v2/models/m/infer", ("FP32", [], [1]), 400),
        ("/v2/models/m/infer", ("FP32", [0, 3], []), 400),
        ("/v2/models/m/infer", ("BYTES", [1, 2], ["1", "2"]), 400),
        ("/v2/models/m/infer", ("BOOL", [1, 2], [True, False]), 400),
        ("/v2/models/m/infer", ("FP32", [40, 2], [0] * 80), 400),
        ("/v2/models/other/infer", ("FP32", [1, 2], [1, 2]), 404),
        ("/v2/models/../m/infer", ("FP32", [1, 2], [1, 2]), 404),
        ("/v2/models/m/versions/2/infer", ("FP32", [1, 2], [1, 2]), 404),
        ("/v2/models/m/versions/x/infer", ("FP32", [1, 2], [1, 2]), 404),
        ("/v2/repository/models/..%2Fm/load", {}, 404),
        ("/v2/repository/models/m/load", {"parameters": {"config": "{}"}}, 400),
        ("/v2/systemsharedmemory/region/a/register", {}, 404),
    ],
)
def test_bad_requests_get_their_own_error(
    tmp_path: Path, path: str, tree: object, status: int
) -> None:
    async def test(made: Made) -> None:
        content = tree
        if isinstance(tree, tuple):
            names = ("datatype", "shape", "data")
            content = {"inputs": [{"name": "x", **dict(zip(names, tree, strict=True))}]}
        elif tree == "y":
            one = {"name": "y", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}
            content = {"inputs": [one]}
        found, body = await made.post(path, msgspec.json.encode(content))
        assert found == status, body
        assert json.loads(body)["error"]
        assert made.transport.batches == []
        assert (await made.infer((1, 2)))[0] == 200

    with_server(tmp_path, test)


def test_other_dtypes_are_converted(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        for dtype in (np.uint8, np.int16, np.int64, np.float16, np.float64):
            array = np.array([[3, 4]], dtype)
            found = await made.server.infer(InferRequest("m", "", "", [("x", array)]))
            np.testing.assert_array_equal(found.outputs[0][1], [7])

    with_server(tmp_path, test)


@pytest.mark.parametrize("value", [np.nan, -np.inf, 1e39])
def test_values_that_are_not_finite_are_refused(tmp_path: Path, value: float) -> None:
    async def test(made: Made) -> None:
        request = InferRequest("m", "", "", [("x", np.array([[3, value]]))])
        with raises(InvalidRequest, match="not finite", column="x"):
            await made.server.infer(request)
        assert made.transport.batches == []

    with_server(tmp_path, test)


def test_a_model_may_take_means_for_missing_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = structs.replace(helpers.INPUT, missing=(10, 20))
    monkeypatch.setattr(helpers, "ABOUT", structs.replace(helpers.ABOUT, inputs=(spec,)))

    async def test(made: Made) -> None:
        array = np.array([[np.nan, 1], [2, np.nan]])
        found = await made.server.infer(InferRequest("m", "", "", [("x", array)]))
        np.testing.assert_array_equal(found.outputs[0][1], [11, 22])
        with pytest.raises(InvalidRequest, match="not finite"):
            await made.server.infer(InferRequest("m", "", "", [("x", array + np.inf)]))

    with_server(tmp_path, test)


def test_a_full_queue_and_a_passed_deadline_are_refused(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        computed = [asyncio.create_task(made.infer((k, k))) for k in range(2)]
        while len(made.transport.held) < 2:
            await asyncio.sleep(0.001)
        status, body = await made.infer((4, 4), timeout=1000)
        assert status == 503 and b"timeout expired" in body
        queued = [asyncio.create_task(made.infer((k, k))) for k in (5, 6)]
        await until(lambda: len(made.repository.find("m").workload.batcher.queue) == 2)
        status, body = await made.infer((7, 7))
        assert status == 503 and b"queue size" in body
        made.transport.hold = False
        made.transport.release()
        assert [sums(body) for _, body in await asyncio.gather(*computed, *queued)] == [
            [0], [2], [10], [12],
        ]  # fmt: skip

    settings = ServerSettings(in_flight=2)
    with_server(tmp_path, test, max_queue_size=2, max_batch_size=1, server=settings)


def test_a_lost_rank_s_requests_run_on_another(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        tasks = [asyncio.create_task(made.infer((k, k))) for k in range(4)]
        await settle()
        lost = made.transport.held[0][0]
        made.transport.held = [
            (rank, message) for rank, message in made.transport.held if rank != lost
        ]
        made.transport.hold = False
        made.transport.lost(lost)
        made.transport.release()
        assert [sums(body) for _, body in await asyncio.gather(*tasks)] == [[0], [2], [4], [6]]
        assert made.server.ready
        other = 3 - lost
        made.transport.lost(other)
        await settle()
        assert (await made.infer((1, 1)))[0] == 503
        assert not made.server.ready and not made.server.model_ready("m")

    with_server(tmp_path, test, ranks=2, max_batch_size=1)


def test_a_model_of_a_lost_rank_is_opened_on_another(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        version = made.repository.find("m")
        for _ in range(2):
            (worker,) = (worker for worker in version.workload.workers if worker.alive)
            made.transport.lost(worker.rank)
            await settle()
            await until(lambda: any(worker.alive for worker in version.workload.workers))
            assert (await made.infer((1, 1)))[0] == 200
        made.transport.lost(next(w.rank for w in version.workload.workers if w.alive))
        await settle()
        assert (await made.infer((1, 1)))[0] == 503 and not made.server.ready

    with_server(tmp_path, test, ranks=3, instances=1)


def test_a_request_that_ranks_die_of_is_not_tried_for_ever(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        task = asyncio.create_task(made.infer((1, 1)))
        for _ in range(2):
            await until(lambda: made.transport.held)
            made.transport.lost(made.transport.held.pop()[0])
        status, body = await task
        assert status == 503 and b"was lost" in body
        made.transport.hold = False
        assert (await made.infer((1, 1)))[0] == 200

    with_server(tmp_path, test, ranks=3)


def test_a_rank_that_hangs_counts_as_lost(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        task = asyncio.create_task(made.infer((1, 1)))
        await settle()
        made.transport.hold = False
        made.dispatcher.workers[0].since -= int(1e12)
        made.dispatcher.workers[1].since -= int(1e12)
        status, body = await task
        assert status == 200 and sums(body) == [2]
        assert sum(worker.alive for worker in made.dispatcher.workers) == 1

    with_server(tmp_path, test, ranks=2)


def test_a_rank_may_take_any_time_to_open_a_model(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.send = lambda rank, message: waiting.append((rank, message))  # type: ignore[method-assign]
        os.utime(tmp_path / "m.h5", (1, 1))
        loading = asyncio.create_task(made.repository.load("m"))
        while not waiting:
            await asyncio.sleep(0.001)
        made.dispatcher.workers[0].since -= int(1e12)
        made.dispatcher._check_timeouts()
        made.transport.answer(*waiting[0])
        await loading
        assert made.dispatcher.workers[0].alive

    waiting: list[tuple[int, Buffer]] = []
    with_server(tmp_path, test)


@pytest.mark.parametrize(("error", "status"), [(None, 75), (Unavailable("rank 1"), 1)])
def test_a_server_without_all_ranks_says_why_it_ends(
    error: Exception | None,
    status: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(os, "_exit", sys.exit)
    with pytest.raises(SystemExit) as caught:
        _exit_now(init(), error, AuditedCommand())
    assert caught.value.code == status
    assert ("rank 1" in capsys.readouterr().err) == (status == 1)


def test_a_new_version_takes_over_without_losing_a_request(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        before = made.repository.find("m")
        made.transport.hold = True
        tasks = [asyncio.create_task(made.infer((k, k))) for k in range(5)]
        await settle()
        os.utime(tmp_path / "m.h5", (1, 1))
        status, _ = await made.post("/v2/repository/models/m/load")
        assert status == 200
        after = made.repository.find("m")
        assert after is not before
        await settle()
        assert made.transport.unloaded == []
        made.transport.hold = False
        made.transport.release()
        assert [sums(body) for _, body in await asyncio.gather(*tasks)] == [
            [0], [2], [4], [6], [8],
        ]  # fmt: skip
        await until(lambda: made.transport.unloaded)
        assert made.transport.unloaded == [before.workload.handle]
        assert (await made.infer((1, 1)))[0] == 200

    with_server(tmp_path, test, max_batch_size=1)


def test_a_version_that_cannot_be_loaded_leaves_the_old_one(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        (tmp_path / "m.h5").unlink()
        status, body = await made.post("/v2/repository/models/m/load")
        assert status == 503 and b"no checkpoint" in body
        assert (await made.infer((1, 1)))[0] == 200

    with_server(tmp_path, test)


def test_unload_waits_and_refuses(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        task = asyncio.create_task(made.infer((1, 1)))
        await settle()
        assert (await made.post("/v2/repository/models/m/unload"))[0] == 200
        assert (await made.infer((1, 1)))[0] == 503
        _, body = await made.post("/v2/repository/index")
        assert json.loads(body)[0]["state"] == "UNAVAILABLE"
        made.transport.hold = False
        made.transport.release()
        assert sums((await task)[1]) == [2]
        await settle()
        assert made.transport.unloaded == [1] and not made.dispatcher.scheduler.workloads
        assert (await made.post("/v2/repository/models/m/load"))[0] == 200
        assert (await made.infer((1, 1)))[0] == 200

    with_server(tmp_path, test)


def test_draining_answers_what_waits_and_refuses_the_rest(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        tasks = [asyncio.create_task(made.infer((k, k))) for k in range(3)]
        await settle()
        drained = asyncio.create_task(made.server.drain())
        await settle()
        assert (await made.post("/v2/health/ready", method="GET"))[0] == 503
        assert (await made.post("/v2/health/live", method="GET"))[0] == 200
        assert (await made.infer((1, 1)))[0] == 503
        assert not drained.done()
        made.transport.hold = False
        made.transport.release()
        assert [status for status, _ in await asyncio.gather(*tasks)] == [200] * 3
        assert await drained

    with_server(tmp_path, test, max_batch_size=2)


def test_rows_do_not_get_mixed_up(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        rng = np.random.default_rng(0)
        counts = [int(n) for n in rng.integers(1, 5, 40)]
        arrays = [rows_of(n) * (k + 1) for k, n in enumerate(counts)]
        requests = [InferRequest("m", "", str(k), [("x", a)]) for k, a in enumerate(arrays)]
        answers = await asyncio.gather(*(made.server.infer(request) for request in requests))
        for k, (array, answer) in enumerate(zip(arrays, answers, strict=True)):
            assert answer.id == str(k)
            np.testing.assert_array_equal(answer.outputs[0][1], array.sum(axis=1))
        assert max(made.transport.batches) <= 8

    with_server(tmp_path, test, max_batch_size=8)


def test_an_answer_of_the_wrong_size_fails_its_requests_only(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        task = asyncio.create_task(made.infer((1, 1)))
        await settle()
        made.transport.hold = False
        rank, message = made.transport.held.pop()
        head, _ = unpack_message(message)
        made.transport.received(rank, pack_message(Head(Kind.DONE, head.handle, head.number, 9)))
        assert (await task)[0] == 500
        assert (await made.infer((1, 1)))[0] == 200

    with_server(tmp_path, test)
