"""Runs commands under a security policy."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from mpidl.cli.main import main
from tests.unit.security.site import PASSPHRASE

Run = Callable[..., dict[str, Any]]


@pytest.fixture
def mpidl(capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a command; returns its result, or the words of its error."""

    def run(*args: Any, status: int = 0) -> dict[str, Any]:
        capsys.readouterr()
        found = main([*map(str, args), "--json"])
        out, err = capsys.readouterr()
        assert found == status, err
        assert PASSPHRASE.decode() not in out + err and "PRIVATE KEY" not in out + err
        result: dict[str, Any] = json.loads(out.splitlines()[-1]) if out else {}
        return result | {"error": err}

    return run


POLICY = """version = 1
site = "cluster.example.org"
[[grants]]
role = "researcher"
subjects = ["person:ada", "job:*"]
submitters = []
data = ["/project/ct/**"]
"""
