"""Loading that fails, and records that cannot be written, leave the server as it was."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from mpidl.errors import DataError
from mpidl.serving import run
from mpidl.serving.models.repository import find_versions
from mpidl.serving.protocol.messages import Buffer, Head, Kind, pack_object, unpack_message
from mpidl.serving.scheduling.outliers import CLIENT
from mpidl.serving.server import InferRequest
from mpidl.serving.settings import ModelSettings
from mpidl.storage.journal import AuditedCommand
from tests.unit.serving.helpers import FakeTransport, Made, rows_of, settle, until, with_server

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("fails", ["on the second rank", "its tokenizer", "another version"])
def test_a_load_that_fails_leaves_nothing_on_the_ranks(tmp_path: Path, fails: str) -> None:
    async def test(made: Made) -> None:
        answer = made.transport.answer

        def refuse(rank: int, message: Buffer) -> None:
            head, _ = unpack_message(message)
            if head.kind == Kind.LOAD and rank == 2:
                failed = Head(Kind.FAILED, head.handle, head.number)
                made.transport.received(rank, pack_object(failed, "no memory"))
            else:
                answer(rank, message)

        if fails == "on the second rank":
            made.transport.answer = refuse
            changed = {}
        elif fails == "its tokenizer":
            changed = {"tokenizer": "none.json"}
        else:
            changed = {"path": "", "versions": {"2": "m.h5", "1": "gone.h5"}, "num_versions": 2}
        model = replace(made.model, **changed)
        made.settings = replace(made.settings, models={"m": model})
        os.utime(tmp_path / "m.h5", (1, 1))
        assert (await made.post("/v2/repository/models/m/load"))[0] >= 500
        await settle()
        assert made.transport.unloaded == [2, 2]  # by both ranks
        assert len(made.dispatcher.scheduler.workloads) == 1
        assert (await made.infer((1, 1)))[0] == 200

    with_server(tmp_path, test, ranks=2)


def test_an_unloaded_model_does_not_count(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.settings = replace(made.settings, models={"m": made.model, "b": made.model})
        await made.repository.load("b")
        assert made.server.ready
        await made.repository.unload("b")
        assert made.server.ready
        (tmp_path / "m.h5").rename(tmp_path / "gone.h5")
        assert (await made.post("/v2/repository/models/b/load"))[0] == 503
        assert not made.server.ready

    with_server(tmp_path, test)


def test_a_model_that_left_the_settings_is_listed_until_it_is_unloaded(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        before = made.settings
        made.settings = replace(before, models={"m": made.model, "b": made.model})
        await made.repository.load("b")
        made.settings = before
        await made.repository.load("m")
        assert [one["name"] for one in made.repository.index()] == ["m", "b"]
        assert (await made.post("/v2/repository/models/b/unload"))[0] == 200
        assert [one["name"] for one in made.repository.index()] == ["m"]
        assert (await made.post("/v2/repository/models/b/unload"))[0] == 404

    with_server(tmp_path, test)


def test_versions_are_folders_and_checkpoints(tmp_path: Path) -> None:
    for name in ("1", "3.partial", "04"):
        (tmp_path / name).mkdir()
    for name in ("2.h5", "2.txt", "5", "5.h5.partial", "x.h5"):
        (tmp_path / name).touch()
    found = find_versions(ModelSettings(path=".", version_policy="all"), str(tmp_path))
    assert found == {"2": tmp_path / "2.h5", "1": tmp_path / "1"}


class Full(AuditedCommand):
    """Records on a disk that has no room for the first one."""

    def __init__(self) -> None:
        super().__init__()
        self.told: list[Any] = []

    def add(self, action: str, **fields: Any) -> None:
        self.told.append(fields)
        if len(self.told) == 1:
            raise DataError("the audit log cannot be written: no space left on device")


def test_answers_are_counted_on_after_an_error_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(made: Made) -> None:
        monkeypatch.setattr(run, "COUNTING", 0.01)
        made.repository._audit = full = Full()
        assert (await made.infer((1, 1)))[0] == 200
        counting = asyncio.create_task(run._audit_counts(made.server))
        async with asyncio.timeout(10):
            while len(full.told) < 2:
                await asyncio.sleep(0.01)
        assert not counting.done()
        counting.cancel()
        assert full.told[1] == full.told[0]
        assert full.told[1]["answers"] == 1

    with_server(tmp_path, test)


def test_the_latest_version_is_the_largest_number(tmp_path):
    async def test(made):
        versions = {"9": "m.h5", "10": "m.h5"}
        model = replace(made.model, path="", versions=versions, num_versions=2)
        made.settings = replace(made.settings, models={"m": model})
        await made.repository.load("m")
        latest = made.repository.find("m")
        assert latest is made.repository.find("m", "10")
        assert latest is not made.repository.find("m", "9")

    with_server(tmp_path, test)


def test_an_explicit_load_always_loads(tmp_path):
    async def test(made):
        before = made.repository.find("m")
        await made.repository.load("m")
        assert made.repository.find("m") is not before
        made.settings = replace(made.settings, models={"m": replace(made.model, max_batch_size=3)})
        await made.repository.load("m")
        assert made.repository.find("m").settings.max_batch_size == 3

    with_server(tmp_path, test)


@pytest.mark.parametrize("instances", [0, 1])
def test_workers_load_together_at_the_start_and_in_turn_later(tmp_path, instances):
    async def test():
        made = Made(tmp_path, FakeTransport(3), instances=instances)
        made.settings.models.update(dict.fromkeys("bc"[: 2 * instances], made.model))
        sent = []
        made.transport.send = lambda *message: sent.append(message)
        starting = asyncio.create_task(made.repository.load_all())
        await until(lambda: len(sent) == 3)
        assert {rank for rank, _ in sent} == {1, 2, 3}
        while sent:
            made.transport.answer(*sent.pop())
        await starting
        reloading = asyncio.create_task(made.repository.load("m"))
        for _ in range(instances or 3):
            await until(lambda: sent)
            await settle()
            assert len(sent) == 1
            made.transport.answer(*sent.pop())
        await reloading
        made.dispatcher.close()

    asyncio.run(asyncio.wait_for(test(), 20))


def test_the_audit_log_names_each_client_at_its_first_request(tmp_path):
    async def test(made):
        records = []
        made.repository._audit.add = lambda action, **fields: records.append((action, fields))

        def uses():
            used = (fields for action, fields in records if action == "serve.used")
            return [(fields["subject"], fields["object"], fields["requests"]) for fields in used]

        for client in ("token:ada", "token:bob", "token:ada", "token:ada"):
            CLIENT.set(client)
            await made.server.infer(InferRequest("m", "", "", [("x", rows_of(1))]))
        assert uses() == [("token:ada", "m", 1), ("token:bob", "m", 1)]
        made.repository.tell_counts()
        assert uses()[2:] == [("token:ada", "m", 2)]

    with_server(tmp_path, test)
