"""Inputs unlike the training data: counted by client, refused above a share."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from mpidl.serving.endpoints.metrics import format_metrics
from mpidl.serving.protocol.errors import InvalidRequest
from mpidl.serving.scheduling.outliers import OutlierLimit
from mpidl.storage.journal import AuditedCommand
from tests.unit.serving import helpers
from tests.unit.serving.helpers import Made, with_server

pytestmark = pytest.mark.ci

USUAL = ((10.0, -5.0), (2.0, 0.5))  # mean and std of two channels


def samples(count: int, distance: float = 1.0) -> list[Any]:
    signs = np.random.default_rng(count).choice([-1, 1], (count, 3, 2))
    return [(USUAL[0] + distance * signs * USUAL[1]).astype(np.float32)]


def test_usual_samples_are_no_outliers() -> None:
    limit = OutlierLimit([USUAL], 4.0, 0.0)
    for _ in range(10):
        limit.check("ada", samples(50))
    assert list(limit.counts()) == []


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e38])
def test_what_is_no_usual_number_is_one(value: float) -> None:
    limit = OutlierLimit([USUAL], 4.0, 1.0)
    limit.check("ada", [np.full((3, 3, 2), value, np.float32)])
    assert list(limit.counts()) == [("ada", 3, 0)]


def test_a_client_with_too_many_is_refused_and_others_are_not() -> None:
    limit = OutlierLimit([USUAL], 4.0, 0.1)
    limit.check("bob", samples(5, 9.0))  # too few to tell
    limit.check("ada", samples(100))
    limit.check("ada", samples(5, 9.0))
    with pytest.raises(InvalidRequest, match=r"40 of 40 .* 31%"):
        limit.check("ada", samples(40, 9.0))
    limit.check("ada", samples(10))  # nothing is wrong with these
    assert list(limit.counts()) == [("ada", 45, 1), ("bob", 5, 0)]


def test_a_client_that_mends_its_inputs_is_forgiven() -> None:
    limit = OutlierLimit([USUAL], 4.0, 0.1)
    with pytest.raises(InvalidRequest):
        limit.check("ada", samples(100, 9.0))
    for _ in range(20):
        limit.check("ada", samples(100))
    limit.check("ada", samples(1, 9.0))


def test_each_outlier_is_told_once() -> None:
    told: list[Any] = []

    class Audit(AuditedCommand):
        def add(self, action: str, **fields: Any) -> None:
            told.append((action, fields))

    limit = OutlierLimit([USUAL], 4.0, 1.0)
    for _ in range(2):
        limit.check("ada", samples(7, 9.0))
        limit.tell(Audit(), "m", "1")
        limit.tell(Audit(), "m", "1")
    fields = {"object": "m", "version": "1", "subject": "ada", "samples": 7, "refused": 0}
    assert told == [("serve.outliers", fields)] * 2


def test_a_server_counts_and_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    about = msgspec.structs.replace(helpers.ABOUT, normalizations=(((0.0,), (1.0,)),))
    monkeypatch.setattr(helpers, "ABOUT", about)

    async def test(made: Made) -> None:
        usual, far = [(1.0, -1.0)] * 20, [(100.0, 3.0)] * 20
        assert (await made.infer(*usual))[0] == 200
        status, body = await made.infer(*far)
        assert status == 400 and b"20 of 20" in body
        assert (await made.infer(*usual))[0] == 200
        text = format_metrics(made.server)
        assert 'mpidl_outliers{model="m",version="1",subject=""} 20' in text
        assert 'mpidl_outliers_refused{model="m",version="1",subject=""} 1' in text

    with_server(tmp_path, test, outlier_distance=4.0, outlier_share=0.4)


def test_nobody_looks_unless_asked(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        assert made.repository.find("m").outliers is None
        assert "mpidl_outliers" not in format_metrics(made.server)

    with_server(tmp_path, test)
