"""Only the requests at fault fail when a batch fails."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.comm.codec import unpack_buffer
from mpidl.serving.protocol.messages import (
    Buffer,
    Kind,
    TensorBatch,
    TextStart,
    TextStep,
    pack_object,
    unpack_message,
)
from tests.support.serving.generation import Writers, expect, stream, with_writers, write
from tests.unit.serving.helpers import FakeTransport, Made, sums, with_server
from tests.unit.serving.served import Served, serve

pytestmark = pytest.mark.ci


@pytest.fixture
def rejecting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the ranks fail on a batch with a negative value."""
    answer = FakeTransport.answer

    def reject(self: FakeTransport, rank: int, message: Buffer) -> None:
        head, body = unpack_message(message)
        if head.kind == Kind.BATCH and (unpack_buffer(body, TensorBatch).inputs["x"] < 0).any():
            self.received(rank, pack_object(head._replace(kind=Kind.FAILED), "negative"))
        else:
            answer(self, rank, message)

    monkeypatch.setattr(FakeTransport, "answer", reject)


@pytest.mark.usefixtures("rejecting")
@pytest.mark.parametrize("bad", [{0}, {15}, {3, 4, 11}, set(range(16))])
def test_a_failed_batch_is_bisected(tmp_path: Path, bad: set[int]) -> None:
    async def test(made: Made) -> None:
        requests = [made.infer((n, -1 if n in bad else 1), (0, 0)) for n in range(16)]
        for number, (status, body) in enumerate(await asyncio.gather(*requests)):
            assert status == 500 if number in bad else sums(body) == [number + 1, 0]
        assert made.transport.batches[0] == 32 and len(made.transport.batches) <= 1 + 8 * len(bad)
        version = made.repository.find("m")
        assert (version.stats.fail.count, version.stats.inferences) == (len(bad), 32 - 2 * len(bad))
        assert version.users == version.workload.running == 0

    with_server(tmp_path, test, max_queue_delay_microseconds=10**7)


@pytest.mark.usefixtures("rejecting")
def test_a_rank_is_lost_during_the_retries(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        transport = made.transport
        transport.hold = True
        responses = asyncio.gather(made.infer((1, -1)), made.infer((1, 2)))
        while not transport.held:
            await asyncio.sleep(0)
        transport.release()
        while not transport.held:
            await asyncio.sleep(0)
        transport.hold = False
        transport.lost(transport.held[0][0])
        assert [status for status, _ in await responses] == [500, 200]

    with_server(tmp_path, test, ranks=2, max_batch_size=2, max_queue_delay_microseconds=10**7)


@pytest.mark.slow
def test_non_finite_outputs_fail_their_request(tmp_path: Path, context: Any) -> None:
    x = np.random.default_rng(0).normal(size=(16, 3)) * 1e-3
    np.savez(tmp_path / "a.npz", x=x, label=np.arange(16) % 2)
    (tmp_path / "run.toml").write_text(
        f'data.train = "{tmp_path}/data"\nmodel.name = "mlp"\n'
        f'train = {{ epochs = 1, global_batch = 8, output = "{tmp_path}/run" }}\n'
    )
    assert not main(["shard", f"{tmp_path}/a.npz", "--out", f"{tmp_path}/data"])
    assert not main(["train", f"{tmp_path}/run.toml"])
    batching = 'path = "run"\nmax_batch_size = 2\nmax_queue_delay_microseconds = 60000000\n'
    (tmp_path / "models.toml").write_text(
        f'[models.all]\n{batching}[models.label]\n{batching}outputs = ["label"]\n'
    )

    def body(value: float) -> dict[str, Any]:
        return {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 3], "data": [value] * 3}]}

    async def test(served: Served) -> None:
        for model in ("all", "label"):
            calls = (served.call(f"{model}/infer", body(value)) for value in (3e38, 0.0))
            (bad, error), (good, response) = await asyncio.gather(*calls)
            assert (bad, good) == (500, 200) and "not finite" in error["error"]
            assert "null" not in json.dumps(response)

    serve(tmp_path / "models.toml", context, test)


def test_a_failing_generation_request_fails_alone(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        expected = expect("abc", 8, temperature=0)
        model = made.transport.models[1]
        model.parameters.value("embedding1.weight")[ord("!")] = np.nan
        good, bad, streamed = await asyncio.gather(
            write(made, "abc", max_tokens=8, temperature=0), write(made, "a!"), stream(made, "!")
        )
        assert (good[0], good[1]["text_output"]) == (200, expected)
        assert bad[0] == streamed[0] == 500 and "not finite" in bad[1]["error"]

    with_writers(tmp_path, test)


def test_a_sequence_that_cannot_start_fails_alone() -> None:
    starts = [TextStart(n, (token,), (), 1, 0.0, 0, 1.0, 0) for n, token in enumerate((1, 999, 2))]
    progress = Writers().writers[1].step(TextStep(tuple(starts)))
    assert [number for number, _ in progress.failed] == [1]
    assert progress.ended == ((0, "length"), (2, "length"))
