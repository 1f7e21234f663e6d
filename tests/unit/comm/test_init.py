"""Arguments of `mpidl.init`."""

import io
import sys
from contextlib import redirect_stderr
from types import SimpleNamespace

import pytest

import mpidl
from mpidl.comm import context, mpi
from mpidl.errors import ConfigError


def test_the_timeout_is_validated():
    with pytest.raises(ConfigError, match="time limit"):
        mpidl.init(mpi.load().COMM_SELF, timeout=-1)


def test_an_uncaught_error_is_printed_while_another_hook_buffers_stderr(monkeypatch, capfd):
    """The hook of `torch.distributed` prints its buffer only if mpidl's hook returns."""
    monkeypatch.setattr(context, "_context", SimpleNamespace(abort=sys.exit))
    with redirect_stderr(io.StringIO()), pytest.raises(SystemExit):
        context._abort_job(KeyError, KeyError("column"), None)
    assert "column" in capfd.readouterr().err
