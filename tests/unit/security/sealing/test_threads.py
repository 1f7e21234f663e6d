"""Prefetch threads that open encrypted shards share one keyring."""

from __future__ import annotations

from concurrent.futures import wait

import pytest

from mpidl.security.sealing import files
from mpidl.security.sealing import keys as sealing_keys
from mpidl.storage.reading import read_bytes
from tests.support.threads import TIMEOUT, Pause, in_thread


@pytest.mark.ci
def test_a_thread_waits_while_another_loads_the_retired_keys(keys, tmp_path, monkeypatch):
    path = tmp_path / "file"
    path.write_bytes(b"secret")
    files.seal_file(path, path, sealing_keys.envelope_for(["alice"]))
    retired = keys / "bob" / sealing_keys.RETIRED
    retired.mkdir(mode=0o700)
    (keys / "alice" / sealing_keys.PRIVATE).rename(retired / "old.pem")
    sealing_keys.forget()
    sealing_keys.keyring()
    pause = Pause()
    monkeypatch.setattr(sealing_keys, "load_private", pause.before(sealing_keys.load_private))
    first = in_thread(read_bytes, path)
    pause.wait_reached()
    second = in_thread(read_bytes, path)
    wait([second], 0.1)
    pause.resume.set()
    assert [first.result(TIMEOUT), second.result(TIMEOUT)] == [b"secret"] * 2
