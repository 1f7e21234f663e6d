"""The pages in docs/reference/security."""

from __future__ import annotations

import json
import re
import shutil

import numpy as np
import pytest

from tests.jobs.helpers import epochs_done
from tests.jobs.manual import inputs
from tests.jobs.manual.pages import checks

pytest.importorskip("cryptography")
TRAFFIC = "docs/reference/security/encrypted-mpi.md"
FILES = "docs/reference/security/encrypted-files.md"
SIGNATURES = "docs/reference/security/signatures.md"
AUDIT = "docs/reference/security/audit-log.md"
PRIVACY = "docs/reference/security/differential-privacy.md"
KEYS = "docs/reference/security/keys.md"
POLICY = "docs/reference/security/policy.md"


@pytest.fixture(autouse=True)
def ada(terminal):
    terminal.log_in("ada")


def make_site(terminal, *identities):
    """Create a site in the default directories, with identities such as "person ada"."""
    issue = [f"mpidl keys issue --{identity}" for identity in identities]
    terminal.run("\n".join(["mpidl keys init cluster.example.org", *issue]))


def is_encrypted(path):
    return path.read_bytes()[1:6] == b"MPIDL"


@pytest.mark.slow
@checks(
    "docs/reference/security/overview.md",
    site="cat > security.toml",
    job="train.sh",
    server="serve.sh",
    audit="--unfinished",
)
def test_walkthrough(terminal, slurm, site, job, server, audit):
    arrays = inputs.vectors(300)
    np.savez(terminal.folder / "mine.npz", **arrays)
    np.save(terminal.folder / "new.npy", arrays["x"][:3])
    terminal.run(site)
    terminal.run(job)
    assert "messages encrypted" in slurm.wait(slurm.jobs[0])
    checkpoint = terminal.folder / "runs/7/checkpoints/step-00000015.h5"
    assert is_encrypted(checkpoint) and checkpoint.with_suffix(".h5.sig").is_file()
    assert "label,probability_0" in terminal.run(server)
    output = terminal.run(audit)
    assert all(text in output for text in ("intact: ", "train.started", "equal: "))


@pytest.mark.slow
@checks(TRAFFIC, commands="--job j17")
def test_encrypted_ranks(terminal, commands):
    make_site(terminal, "person ada --submit")
    inputs.prepare_run(terminal)
    output = terminal.run(commands)
    assert "encrypted" in output and epochs_done(output) == 2


@pytest.mark.slow
@checks(FILES, commands="mpidl rewrap", program="storage.Operation")
def test_sealed_files(terminal, commands, program):
    folder = terminal.folder
    make_site(terminal, "person alice", "person bob", "service trainer")
    inputs.write_photos(folder / "scans", 2, size=8)
    terminal.prepare("shard scans --out scans-plain")
    terminal.save(
        "run.toml", 'data.train = "scans-sealed"', 'model.name = "mlp"\ntrain.global_batch = 4'
    )
    assert "done after" in terminal.run(commands)
    terminal.python(program)
    files = [*folder.glob("scans-sealed/*"), *folder.glob("scans-plain/*"), folder / "first.npz"]
    assert files and all(map(is_encrypted, files))
    keys = terminal.home / ".config/mpidl/keys"
    for name, status in (("bob", 0), ("trainer", 1)):
        shutil.copytree(keys / name, terminal.base / name / name)
        terminal.run(f"MPIDL_KEYS={terminal.base / name} mpidl unseal scans-sealed --check", status)


@pytest.mark.slow
@checks(SIGNATURES, sign="mpidl verify data/train", bundle="runs/a-again", shown="differs: ranks")
@checks(AUDIT, audit="mpidl audit show", trace="checkpoint.loaded")
@checks(SIGNATURES, certificate="verify certificate")
def test_signatures_and_audit(terminal, sign, bundle, shown, audit, trace, certificate):
    folder = terminal.folder
    make_site(terminal, "person ada")
    terminal.env |= {"LOGS": str(folder / "logs"), "HEADS": str(folder / "heads")}
    np.savez(folder / "mine.npz", **inputs.vectors(100))
    terminal.prepare("shard mine.npz --out data --split 0.8,0.2")
    terminal.save(
        "run.toml",
        'data = { train = "data/train", validation = "data/test" }\nmodel.name = "mlp"',
        'train = { epochs = 1, global_batch = 16, micro_batches = 4, output = "runs/a" }',
        "optim.lr = 0.001",
        'security = { identity = "ada", audit = { folder = "logs", heads = "heads" } }',
    )
    terminal.run(
        "mpirun -n 2 mpidl train run.toml --set train.max_steps=3\n"
        "mpirun -n 2 mpidl train run.toml --resume\n"
        "openssl x509 -in ~/.config/mpidl/keys/ada/signing-certificate.pem -noout -pubkey > ada.pub"
    )
    output = terminal.run(audit)
    terminal.assert_shown(trace, output)
    records = map(json.loads, (folder / "audit.jsonl").read_text().splitlines())
    assert "intact" in output and {record["user"] for record in records} == {"ada"}

    assert terminal.run(sign).count("intact: ") == 2
    assert (folder / "data/train/model.sig").is_file()
    assert (folder / "runs/a/checkpoints/best.h5.sig").is_file()
    terminal.assert_shown(shown, terminal.run(bundle))
    assert "Verification succeeded" in terminal.run(certificate)


@pytest.mark.slow
@checks(PRIVACY, shown="differential privacy: epsilon")
def test_differential_privacy(terminal, shown):
    inputs.prepare_run(terminal, more="privacy = { clip = 1.0, epsilon = 3.0 }")
    terminal.assert_shown(shown, terminal.run_pooled("mpidl train run.toml"))


@pytest.mark.slow
@checks(KEYS, setup="ada.request", root="renew-root")
@checks(POLICY, policy="roles.annotator", queries="policy check", token="--audience serve ")
def test_site_administration(terminal, setup, policy, queries, token, root):
    site = terminal.home / ".config/mpidl/site"
    terminal.env["MPIDL_SITE"] = str(site)
    # The numbered steps take place on two machines and over a year; bob joins in between
    for number, line in enumerate(terminal.text(setup).splitlines(), 1):
        if number == 7:
            (site / "policy.toml").write_text(terminal.text(policy))
            terminal.run("MPIDL_KEYS=~/authority mpidl keys issue --person bob")
        terminal.run(f"export MPIDL_KEYS=~/{'ada' if number in (4, 6) else 'authority'}\n{line}")
    assert (terminal.home / "ada/ada/signing-certificate.pem").is_file()
    assert list((terminal.home / "authority/portal/retired").iterdir())

    terminal.save("new.toml", policy, '[[grants]]\nrole = "admin"\nsubjects = ["person:ada"]')
    assert re.findall(r"grant (\d)", terminal.run(queries)) == ["1", "1", "3", "4"]
    terminal.run(token)
    assert (terminal.folder / "lab.token").read_text().count(".") == 2
    former_root = (site / "root.pem").read_text()
    terminal.run(root)
    assert (site / "root.pem").read_text() != former_root
