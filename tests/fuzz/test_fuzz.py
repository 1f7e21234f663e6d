"""Parsers of outside bytes: a short sample of `make fuzz`, and whether each has a target."""

from __future__ import annotations

import os
import random
import re
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("cryptography")

# each module registers its targets
from tests.fuzz import TARGETS, files, messages, models, runs, security  # noqa: F401
from tests.fuzz.target import MODULES, mutate
from tests.paths import ROOT

SECONDS = 0.2  # of each target
DECODES = re.compile(
    r"json\.decode|json\.loads|json\.Decoder|msgpack\.decode|msgpack\.Decoder|tomllib\.loads"
    r"|unpack_from|struct\.unpack|x509\.load|load_pem|load_der|FromString\(|np\.load\(|safe_open"
    r"|tarfile\.open|csv\.reader|b64decode|decode_json\(|decode_msgpack\("
)
# Modules that decode, but nothing from outside, or nothing that is not decoded elsewhere first
INSIDE = {
    "mpidl.importers.records.streamed": "summaries that the ranks of this job have encoded",
    "mpidl.comm.fault.recorder": "what this process itself has written",
    "mpidl.check.script.startup": "the plan that the parent process has encoded, with types",
    "mpidl.check.script.records": "what a child process of our own has written, with types",
    "mpidl.data.storage.arrays.array_header": "object headers that HDF5 has parsed before",
    "mpidl.torch.trainers.damage": "files that safetensors and the codec of states parse",
    "mpidl.base.extras": "pyproject.toml of the clone that runs",
    "mpidl.importers.planning.isolation": "what a child process of our own has written",
    "mpidl.data.custom.workers": "what a child process of our own has written",
    "mpidl.train.feed.custom_data": "a file of the same user's run, with types",
    "mpidl.train.state.changes": "settings that this process has just encoded",
    "mpidl.report.trackers.follow": "what its parent process has written",
    "mpidl.assembly.evaluate": "typed JSON in the checksummed state of a checkpoint",
    "mpidl.cluster.doctor.probe": "what a child process of our own has written",
    "mpidl.inference.loading": "base64 around the attributes of a module, which have a target",
    "mpidl.inference.results.store": "metadata in an HDF5 file, compared with what is expected",
    "mpidl.inference.results.begun": "the same metadata, whose damage `store` then reports",
    "mpidl.launch.supervisor.request": "a note of the same job's supervisor, with types",
    "mpidl.launch.originals": "a private file that the same job has written, with types",
    "mpidl.cli.submit_checks": "what its parent or child process has written, with types",
    "mpidl.security.identity.servers": "a certificate that the TLS handshake has verified",
    "mpidl.inference.results.journal": "checksummed entries of the same prediction, with types",
    "mpidl.inference.jobs.prompts": "notes of such entries, with types",
    "mpidl.inference.export.folder": "a configuration that transformers has parsed before",
    "mpidl.serving.wire": "a file of the package",
    "mpidl.serving.models.repository": "what a rank of the same server says of its model",
    "mpidl.serving.access.secured": "certificates, as mpidl.security.identity.certificates",
    "mpidl.cli.init": "a configuration that was just written",
    "mpidl.base.files.decoding": "what its callers pass, which are listed themselves",
    "mpidl.cli.plan": "a file of the same user's bench",
    "mpidl.data.storage.staged_copy": "what processes of the same user on this node have written",
    "mpidl.cluster.schedulers.flux": "what a command of the site prints",
    "mpidl.cluster.schedulers.pbs": "what a command of the site prints",
    "mpidl.comm.journal": "what this process has written into its memory",
    "mpidl.train.observers.trace": "what this process has written into its memory",
    "mpidl.backend.cuda.checks.prove": "what a child process of our own has written",
    "mpidl.backend.cuda.checks.trials": "the argument that its parent process has written",
    "mpidl.backend.cuda.checks.verdict": "a file of the same user's cache, with types",
    "mpidl.cli.reproduce": "as mpidl.cli.provenance, of rank 0",
}


@pytest.mark.static
def test_each_parser_has_a_target() -> None:
    """A module that decodes something is fuzzed, or it is said why not."""
    found = set()
    for path in (ROOT / "mpidl").rglob("*.py"):
        if DECODES.search(path.read_text()):
            found.add(
                ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            )
    assert found - set(MODULES) - set(INSIDE) == set(), "register them in tests/fuzz"
    assert set(INSIDE) <= found and not set(INSIDE) & set(MODULES)


@pytest.fixture(autouse=True, scope="module")
def _environment() -> Iterator[None]:
    """Targets may set variables, which later tests must not see."""
    before = dict(os.environ)
    yield
    os.environ.clear()
    os.environ.update(before)


@pytest.mark.ci(
    "manifest.json of 0.1.0",
    "metadata of a checkpoint of 0.1.0",
    "value of another rank",
    "request over gRPC",
    "report of compute nodes",
    "trusted keys",
)
@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_changed_bytes_are_read_or_refused_as_ours(name: str, tmp_path: Path) -> None:
    made, source = TARGETS[name](tmp_path), random.Random(name)
    for seed in made.seeds:
        made.parse(seed)
    end = time.monotonic() + SECONDS
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        while time.monotonic() < end:
            made.feed(mutate(source.choice(made.seeds), source))


FOUND = {  # by fuzzing: what once was an error that nobody had expected
    "table of measured algorithms": [b"1\n", b'{"version": 1}'],
    "metrics.jsonl": [b"12\n", b'{"kind": "step"}\n', b"\xff\n"],
    "MATLAB file": [files.mat()[:336] + b"\x80" + files.mat()[337:]],  # scipy crashes
    "NumPy file": [files.encrypted(files.npz())],
    "WebDataset": [files.tar(b"\x93NUMPY\x01\x00\x02\x00{(")],
    "manifest.json": [b'{"format": "\xff"}'],
    "request over REST": [
        b'\0\0{"inputs": [{"name": "x", "datatype": "BYTES", "shape": [1], "data": ["\xff"]}]}'
    ],
    "record of the authority": [b'{"number": "\xff"}'],
    "numbers of lists that were seen": [b'{"\xff": 1}'],
    "report of watched files": [b'{"file": "\xff"}\n'],
    "metadata of a checkpoint": [b"[" * 100_000],
    "state of a Trainer of transformers": [b"[" * 100_000],
}


@pytest.mark.ci
@pytest.mark.parametrize("name", FOUND)
def test_what_fuzzing_has_found(name: str, tmp_path: Path) -> None:
    made = TARGETS[name](tmp_path)
    for content in FOUND[name]:
        made.feed(content)
