"""Starts and ends the process that logs a run to an experiment tracker. Rank 0 only."""

from __future__ import annotations

import hashlib
import importlib.util
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import msgspec

from mpidl.base.extras import load_extra
from mpidl.base.files import write_file
from mpidl.base.log import logger
from mpidl.comm import losses
from mpidl.config import Config
from mpidl.config.callbacks import CALLBACKS, TRACKERS
from mpidl.options import Place, full_names
from mpidl.report.trackers import follow
from mpidl.report.trackers.clients import Outcome, TrackerSpec
from mpidl.train.observers.events import Observer, RunResult, RunStart


class TrackerObserver(Observer):
    """Logs a run to MLflow or Weights & Biases. A failure of the tracker is only a warning.

    One thread relays the warnings of the tracker's process, and alone reads its output pipe.

    Args:
        entry: The tracker's entry in `train.callbacks`.

    Raises:
        PlatformError: The client library is not installed.
    """

    def __init__(self, entry: Mapping[str, Any], config: Config) -> None:
        options = dict(entry)
        self._name = name = options.pop("name")
        self._options = TRACKERS[name].read(options, Place(("train", "callbacks")))
        # A directory named wandb in the working directory is found too, but has no origin.
        if getattr(importlib.util.find_spec(name), "origin", None) is None:
            load_extra(f"{name}.version", f'"{name}" in {CALLBACKS}')
        self._config = config
        self._run = Path(config.train.output).absolute()
        self._log = self._run / follow.TRACKER_FOLDER / f"{name}.log"
        self._outcome: Outcome = "failed"
        self._process: subprocess.Popen[bytes] | None = None

    def run_started(self, start: RunStart) -> None:
        """Start the subprocess that sends the metrics to the tracker."""
        try:
            self._log.parent.mkdir(exist_ok=True)
            spec = self._describe(is_resumed=start.step > 0)
            with open(self._log, "ab") as log:
                self._process = process = subprocess.Popen(
                    [sys.executable, "-P", "-m", follow.__name__],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
                    start_new_session=True,
                )
            self._relay = threading.Thread(target=self._warn, args=[process.stdout], daemon=True)
            self._relay.start()
            assert process.stdin is not None
            process.stdin.write(msgspec.json.encode(spec) + b"\n")
            process.stdin.flush()
        except OSError as error:
            logger.warning(f"{self._name}: this job is not logged: {error}")

    def _describe(self, *, is_resumed: bool) -> TrackerSpec:
        parameters = {
            name: value
            for name, value in full_names(self._config.to_tree())
            if name != CALLBACKS and not name.startswith("security.")
        }
        options = self._options.to_tree()
        return TrackerSpec(
            self._name,
            str(self._run),
            self._identify(parameters, is_resumed),
            options.pop("run_name", self._run.name),
            options.pop("timeout"),
            parameters,
            options,
        )

    def _identify(self, parameters: Mapping[str, Any], is_resumed: bool) -> str:
        """Return the run ID to use in the experiment tracker.

        If a job starts at step 0 with the same settings as the previous job, the previous job is
        taken to have been killed before its first checkpoint. The new job then reuses the same
        identity.
        """
        path = self._log.with_suffix(".id")
        digest = hashlib.sha256(msgspec.json.encode(parameters, order="sorted")).hexdigest()
        stored = path.read_text(errors="replace") if path.exists() else ""
        identity, _, previous = stored.partition(" ")
        if not identity.isalnum() or not (is_resumed or previous == digest):
            identity = secrets.token_hex(8)
        write_file(path, f"{identity} {digest}".encode())
        return identity

    def _warn(self, messages: IO[bytes]) -> None:
        with messages:
            for message in messages:
                text = message.decode(errors="replace").strip()
                logger.warning(f"{self._name}: cannot log; training continues. {text}")

    def run_finished(self, result: RunResult) -> None:
        """Record how the job has ended."""
        self._outcome = "stopped" if result.stopped else "finished"

    def close(self) -> None:
        """Wait until the logging subprocess has sent its last records or has timed out."""
        process, self._process = self._process, None
        if process is None or process.stdin is None:
            return
        with suppress(OSError), process.stdin:
            process.stdin.write(f"{self._outcome}\n".encode())
        if self._outcome == "failed" and losses.survivable():
            return  # the other ranks are recovering
        with suppress(subprocess.TimeoutExpired):
            process.wait(self._options.timeout + 5)
        process.kill()
        self._relay.join(1)
        if process.wait() != 0:
            logger.warning(
                f"{self._name}: not all records were sent, see {self._log}. Resuming the run sends "
                "them, even if it is complete"
            )
