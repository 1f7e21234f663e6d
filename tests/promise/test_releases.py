"""Every file that a release has stored opens, and gives the results of that release."""

import os
import re
import shlex
import subprocess
from functools import cache
from pathlib import Path
from unittest import mock

import pytest
from packaging.version import Version

from mpidl.checkpoint import read_checkpoint
from mpidl.checkpoint.settings import read_stored_config
from mpidl.cli.main import main
from mpidl.cluster.profile import load_profile
from mpidl.cluster.records import load_records
from mpidl.collectives.dispatch import load_table
from mpidl.config import load_config
from mpidl.data import Reader
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage.described.origins_file import load_origins
from mpidl.launch.files.record import RunFiles
from mpidl.launch.identity import read_run_record
from mpidl.models.weights.safetensors import read_tensors
from mpidl.report.stored import COMPARISON, ERRORS, FITTED, PICTURES, RANGES
from mpidl.serving.settings import load_settings
from tests.jobs.helpers import LIMIT, Job, environment, finish, require, start
from tests.promise.checks import CHECKS
from tests.promise.checks_0_9 import CHECKS_OF_0_9
from tests.promise.checks_0_10 import CHECKS_OF_0_10
from tests.promise.checks_0_11 import CHECKS_OF_0_11
from tests.promise.checks_0_12 import CHECKS_OF_0_12
from tests.promise.checks_0_13 import CHECKS_OF_0_13
from tests.promise.checks_0_14 import CHECKS_OF_0_14
from tests.promise.checks_0_15 import CHECKS_OF_0_15
from tests.promise.stored import RESULTS, unpack

TITLES = [f"{release}: {name}" for release, checks in RESULTS.items() for name in checks]
READ_ONLY = re.compile(r": (data|evaluate|read|toml|runs:) ")
PACKAGES = {
    "peft": "chat|reviews|replies|template|alpaca|plain|titles|tuned",
    "xarray": "coordinates|job of maps|^0.(8|9|10|11|12|13).0",
    "lightning": "lightning",
    "accelerate": "transformers",
    "torch": r"^(?!0\.[12]\.0)[\d.]+: (?!data|resume blocks|run dir)",
}
OUTCOMES = {file.name: file for file in (COMPARISON, ERRORS, FITTED, PICTURES, RANGES)}
FRACTIONS = "accuracy", "macro_f1", "mean_iou"  # which one sample changes by a whole step


class Runner:
    """Runs "ARGUMENTS of mpidl", "SCRIPT.py ARGUMENTS", or "env COMMAND" in new processes."""

    def __init__(self, run_on_ranks, monkeypatch, capsys):
        self.expected = {}
        self._run_on_ranks = run_on_ranks
        self._monkeypatch = monkeypatch
        self._capsys = capsys

    def enter(self, folder):
        self._monkeypatch.chdir(folder)
        self._code = ":".join(map(str, [*folder.glob("*.py"), *folder.rglob("code")]))
        self._monkeypatch.setenv("MPIDL_CODE", self._code)
        # The arguments of a stored program select what it does with its checkpoints.
        self._monkeypatch.setenv("MPIDL_RESUME", "1")

    def __call__(self, line, ranks=1, status=0):
        """Return the JSON result, with the messages as "log"."""
        job = self._start(shlex.split(line), ranks)
        assert job.status == status, job.err
        return (job.result if re.search(r'^\{"', job.out, re.M) else {}) | {"log": job.err}

    def _start(self, words, ranks):
        if words[0] == "env" and ranks > 1:
            return finish(start(ranks, *words))
        if words[0] == "env":
            done = subprocess.run(words, env=environment(), capture_output=True, timeout=LIMIT)
            return Job(done.returncode, done.stdout.decode(), done.stderr.decode())
        if not words[0].endswith(".py"):
            words.append("--json")
            if ranks == 1:
                return Job(main(words), *self._capsys.readouterr())
        with self._monkeypatch.context() as patch:
            patch.delenv("MPIDL_CODE")  # another environment would start another pool
            return self._run_on_ranks(ranks, *words, MPIDL_CODE=self._code)


@pytest.fixture
def run(run_on_ranks, monkeypatch, capsys):
    return Runner(run_on_ranks, monkeypatch, capsys)


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    """Return a function that gives the folder of a release, for tests that change nothing."""

    @cache
    def folder_of(release):
        folder = tmp_path_factory.mktemp("stored")
        unpack(release, folder)
        return folder

    return folder_of


def open_stored_file(path, run):
    if path.match("sources/edited/manifest.json"):  # a shard was edited, and place/edited reads it
        assert load_manifest(path.parent)
    elif path.name == "manifest.json":
        with Reader(path.parent) as reader:
            assert reader.read([(0, len(reader))]).keys() == reader.fields.keys()
    elif path.name == "origins.bin":
        assert load_origins(path.parent, load_manifest(path.parent))
    elif path.name in OUTCOMES:
        assert OUTCOMES[path.name].read(path.parent) is not None
    elif path.name == "file-events":
        assert RunFiles(path.parent).refresh().written
    elif path.match("submitted/records"):
        with mock.patch.dict(os.environ, MPIDL_JOBS=str(path)):
            assert list(load_records())
    elif re.fullmatch(r"(step-\d+|best|best-scheduled|small|quantized)\.h5", path.name):
        checkpoint = read_checkpoint(path, inference=path.stem in ("small", "quantized"))
        read_stored_config(checkpoint.meta, path)
    elif path.name == "metrics.jsonl":
        run(f"top {path.parent} --once")
    elif path.name == "models.toml":
        assert load_settings(path).models
    elif path.name == "cluster.toml":
        assert load_profile(path)
    elif path.name == "run.toml" or path.match("configs/*.toml"):
        load_config(path)
    elif path.name == "tune.json":
        assert load_table(path)
    elif path.name.endswith(".mpidl-run.json") or path.parent.name.endswith(".mpidl-run.d"):
        assert read_run_record(path).checkpoints
    elif path.suffix == ".safetensors":
        assert read_tensors(path)


@pytest.mark.parametrize("release", RESULTS)
def test_every_file_opens(release, run, unpacked):
    """Journals, fingerprints and the states of callbacks are opened by the checks below."""
    if Version(release) > Version("0.2.0"):
        require("peft")
    run.enter(unpacked(release))
    failures = {}
    for path in sorted(Path().rglob("*")):
        try:
            open_stored_file(path, run)
        except Exception as error:
            failures[str(path)] = error
    assert not failures, failures


def find_check(title):
    """Return the function and the arguments of the check "RELEASE: NAME"."""
    for pattern, function, *arguments in [
        *CHECKS_OF_0_15,
        *CHECKS_OF_0_14,
        *CHECKS_OF_0_13,
        *CHECKS_OF_0_12,
        *CHECKS_OF_0_11,
        *CHECKS_OF_0_10,
        *CHECKS_OF_0_9,
        *CHECKS,
    ]:
        if match := re.fullmatch(rf"(?:[\d.]+: )?{pattern}", title):
            return function, [match.expand(a) if isinstance(a, str) else a for a in arguments]
    raise LookupError(title)


def choose_tolerance(title, key):
    if title.startswith("0.1.0"):
        return {"abs": 1e-4}
    relative = 0.01 if key in FRACTIONS or "resume chat" in title else 2e-3  # chat has bfloat16
    return {"rel": relative, "abs": relative / 20}


@pytest.mark.ci(
    "0.5.0: job of records",
    "0.5.0: job of replies",
    "0.5.0: job of arrays",
    "0.5.0: resume blocks on 1 rank(s)",
    "0.5.0: run directory of launch",
    "0.5.0: loop shared",
    "0.5.0: loop stream",
    "0.6.0: job of records",
    "0.6.0: job of replies",
    "0.6.0: script in its run directory",
    "0.6.0: loop wrapped",
    "0.6.0: loop sampler",
    "0.6.0: loop shards",
    "0.7.0: job of replies",
    "0.7.0: resume policy on 1 rank(s)",
    "0.7.0: script in its run directory",
    "0.9.0: resume before the first validation",
    "0.9.0: grid of a run in predict",
    "0.10.0: writer: finish unfinished on 1 rank(s)",
    "0.10.0: models: load and differentiate",
    "0.11.0: writer: finish unfinished on 1 rank(s)",
    "0.11.0: epochs: on 2 ranks",
    "0.12.0: writer: finish unfinished on 1 rank(s)",
    "0.12.0: loops: on 2 ranks",
    "0.13.0: log: evaluate",
    "0.13.0: log: resume the automatic choice",
    "0.13.0: models: load and differentiate by name",
    "0.13.0: open: apply the stored function",
    "0.13.0: snapshots: resume on 1 rank(s)",
    "0.13.0: export: C with the stored headers",
    "0.14.0: absolute: resume",
    "0.14.0: squeezed: predict a table",
    "0.15.0: shares: resume",
    "0.15.0: loop: resume with found values",
)
@pytest.mark.slow
@pytest.mark.covering(features=lambda title: [title])
@pytest.mark.parametrize("title", TITLES)
def test_stored_files_give_the_results_of_their_release(title, run, unpacked, tmp_path):
    release, _, name = title.partition(": ")
    for package, pattern in PACKAGES.items():
        if re.search(pattern, title):
            require(package)
    if READ_ONLY.search(title):
        run.enter(unpacked(release))
    else:
        unpack(release, tmp_path)
        run.enter(tmp_path)
    run.expected = RESULTS[release][name]
    check, arguments = find_check(title)
    actual = check(run, *arguments)
    for key, expected in run.expected.items():
        if key.startswith("/") and isinstance(expected, list):  # a later release may add some
            assert set(expected) <= set(actual[key])
        elif isinstance(expected, float):
            assert actual[key] == pytest.approx(expected, **choose_tolerance(title, key)), key
        elif isinstance(expected, list) and any(isinstance(value, float) for value in expected):
            floor = 1e-12 * max(map(abs, expected))  # they may span many decades
            assert actual[key] == pytest.approx(expected, rel=2e-3, abs=floor), key
        else:
            assert actual[key] == expected, key


@pytest.mark.slow
def test_a_chat_run_keeps_its_template_and_records_it_when_resumed(run, tmp_path):
    require("peft")
    unpack("0.5.0", tmp_path)
    run.enter(tmp_path)
    line = "generate runs/chat --prompt a --prompt b --max-tokens 4 --temperature 0 --ignore-eos"
    default, chat, plain = (run(f"{line} {flag}")["texts"] for flag in ("", "--chat", "--no-chat"))
    assert default == chat != plain
    result = run("train configs/chat.toml --resume --set train.max_steps=7")
    assert read_checkpoint(Path(result["checkpoint"])).meta.uses_chat_template is True
