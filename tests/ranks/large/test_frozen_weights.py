"""Frozen weights are stored once for all checkpoints of a run."""

import shutil

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

torch = pytest.importorskip("torch")

from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.api import saved  # noqa: E402
from mpidl.assembly import python_state as constants  # noqa: E402
from mpidl.checkpoint.stores import file as frozen  # noqa: E402
from mpidl.errors import CheckpointError  # noqa: E402
from mpidl.storage import is_sealed, signature_path  # noqa: E402
from tests.ranks.large.runs import STAGE_3, assert_same, make_job  # noqa: E402
from tests.support.raising import raises  # noqa: E402
from tests.support.security.encrypted_run import folder as sealed_folder  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.slow]
FROZEN_BYTES = 2 * 256 * 256 * 4
folder = sealed_folder


def frozen_file(checkpoint):
    (path,) = checkpoint.parent.glob("frozen-*.h5")
    return path


@pytest.mark.ci("none")
@pytest.mark.parametrize("change", ["none", "data", "version", "unfreeze"])
def test_checkpoints_share_a_file_and_hold_what_changes(context, shared_path, monkeypatch, change):
    job = make_job(context, shared_path, "Adapted", {"change": change}, train={"epochs": 2})
    job.train("cut", steps=5)
    written = frozen_file(job.train("cut", steps=7, resume=True)).stat()
    last = job.train("cut", resume=True)
    assert frozen_file(last).stat().st_ino == written.st_ino and written.st_size > FROZEN_BYTES
    assert (last.stat().st_size < FROZEN_BYTES / 4) == (change == "none")
    monkeypatch.setattr(frozen, "MIN_BYTES", np.inf)
    assert_same(job.train("inline"), last)


@pytest.mark.parametrize("sync", [{}, STAGE_3], ids=["allreduce", "zero3"])
def test_layers_of_model_frozen_are_stored_once(context, shared_path, monkeypatch, sync):
    start = make_job(context, shared_path, "Idioms").train("start", steps=1)
    options = {"frozen": ["blocks"], "weights": str(start)}
    job = make_job(context, shared_path, "Idioms", options, sync=sync, train={"epochs": 1})
    expected = job.train("inline")
    monkeypatch.setattr(frozen, "MIN_BYTES", 1)
    assert len(list(job.train(steps=2).parent.glob("frozen-*.h5"))) == 1
    assert_same(expected, job.train(resume=True))


def test_frozen_weights_are_not_read_at_each_checkpoint(context, shared_path, monkeypatch):
    sizes, checksum = [], constants.tensor_checksum
    monkeypatch.setattr(constants, "tensor_checksum", lambda a: sizes.append(a.size) or checksum(a))
    train = {"epochs": 8}
    make_job(context, shared_path, "Adapted", train=train, checkpoint={"every_steps": 1}).train()
    assert 0 < sizes.count(3 * 256) < 10  # of 32 checkpoints


def test_copies_of_a_run_carry_the_file(context, shared_path):
    job = make_job(context, shared_path, "Adapted")
    expected, part = job.train(), job.train("cut", steps=4)

    def copy():
        saved.copy_run(part, shared_path / "copy", about, overwrite=False)
        (shared_path / "other" / "checkpoints").mkdir(parents=True)
        ckpt.adopt(shared_path / "other" / "checkpoints", part, 4)
        shutil.rmtree(shared_path / "cut")

    about = saved.look_at(part)
    context.comm.Barrier()
    context.on_root(copy, "copying")
    assert ckpt.read_checkpoint(ckpt.find(shared_path / "copy")).buffers["state"].any()
    assert_same(expected, job.train("other", resume=True))


def test_file_is_encrypted_and_signed_like_the_checkpoints(context, folder):
    security = {"seal_for": ["alice"], "key_folder": str(folder / "keys")}
    security |= {"sign_checkpoints": True, "identity": str(folder / "signing.pem")}
    key = Ed25519PrivateKey.generate().private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
    )
    if context.is_root:
        (folder / "signing.pem").touch(0o600)
        (folder / "signing.pem").write_bytes(key)
    job = make_job(
        context, folder, "Adapted", security=security, sync=STAGE_3 | {"bucket_mib": 1e-5}
    )
    written = frozen_file(job.train(steps=1)).stat()
    last = job.train(steps=2, resume=True)
    path = frozen_file(last)
    assert is_sealed(path) and signature_path(path).is_file()
    assert path.stat().st_ino == written.st_ino
    assert ckpt.read_checkpoint(last).buffers["external"].nbytes > FROZEN_BYTES


@pytest.mark.ci("missing")
@pytest.mark.parametrize("fault", ["missing", "damaged"])
def test_missing_or_damaged_file_is_named(context, shared_path, fault):
    job = make_job(context, shared_path, "Adapted")
    last = job.train(steps=1)
    path = frozen_file(last)

    def spoil():
        data = bytearray(path.read_bytes())
        data[FROZEN_BYTES // 2] ^= 1
        path.unlink() if fault == "missing" else path.write_bytes(data)

    context.comm.Barrier()
    context.on_root(spoil, "spoiling the file")
    for use in (lambda: job.train(resume=True), lambda: ckpt.read_checkpoint(last)):
        with raises(CheckpointError, match=f"{path.name}.* {fault}"):
            use()
