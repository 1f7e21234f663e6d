"""No combination of settings crashes, hangs, gives a wrong result or is ignored.

`TEST_SWEEP=1000:1500` selects other seeds.
"""

import os
import shutil
from pathlib import Path

import pytest

from tests.jobs.sweep.cases import draw, list_feature_pairs
from tests.jobs.sweep.runs import close_pools, job_of, must

pytest.importorskip("torch")
pytest.importorskip("cryptography")
SEEDS = range(*map(int, os.environ.get("TEST_SWEEP", "0:500").split(":")))


@pytest.fixture(scope="module")
def workspace(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sweep")
    for name in ("data", "runs"):
        (folder / name).mkdir()
    shutil.copy(Path(__file__).with_name("sweep_models.py"), folder)
    (folder / "phrase").write_text("words for this test only\n")
    (folder / "phrase").chmod(0o600)
    with pytest.MonkeyPatch.context() as patch:
        for name, path in {"KEYS": "keys", "SITE": "site", "PASSPHRASE_FILE": "phrase"}.items():
            patch.setenv(f"MPIDL_{name}", str(folder / path))
        patch.setenv("MPIDL_JOB_CERTIFICATE", "job")
        patch.setenv("MPIDL_BIND", "none")
        patch.setenv("ORT_DISABLE_TELEMETRY", "1")
        must("keys", "init", "cluster.example.org")
        must("keys", "issue", "--person", "ada", "--submit")
        must("keys", "issue", "--job", "job", "--by", "ada")
        yield folder
        close_pools()


@pytest.mark.slow
@pytest.mark.covering(features=list_feature_pairs)
@pytest.mark.timeout(400)  # a case with spares starts up to four new jobs
@pytest.mark.parametrize("seed", sorted(SEEDS, key=lambda seed: job_of(draw(seed))))
def test_generated_run(workspace, monkeypatch, seed):
    from tests.jobs.sweep.judge import judge

    monkeypatch.chdir(workspace)
    judge(seed)
