"""Requested encryption covers every command and script, or the job stops before it sends data."""

import re
import shlex
import time
from datetime import timedelta

import pytest

from mpidl.base.log import route_notes
from mpidl.cli.main import main
from mpidl.errors import ConfigError, ExpiredError, SecurityError
from mpidl.launch.encryption import apply_encryption, plan_encryption
from mpidl.launch.settings import ScriptLaunch
from mpidl.storage import Operation, SecurityConfig, choose_protection, open_output
from mpidl.storage.reading import read_plaintext_blocks
from mpidl.storage.settings import check_job_lifetime
from tests.jobs.helpers import finish, require, start
from tests.unit.security.site import make_site

pytest.importorskip("cryptography")

SCRIPT = """
import sys
assert "numpy" not in sys.modules
import os, pytest, torch, torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from mpidl.errors import SecurityError
if not (child := os.fork()):
    with pytest.raises(SecurityError):
        dist.init_process_group("gloo")
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
mesh = init_device_mesh("cpu", (2,))
for group in (mesh.get_group(), dist.new_group(backend="gloo"), dist.new_group(None, None, "nccl")):
    assert group.connected().protected
    total = torch.ones(1)
    dist.all_reduce(total, group=group)
    assert total == 2
with pytest.raises(SecurityError):
    dist.rpc.init_rpc("worker")
"""
PROGRAM = """
import os, pytest, mpidl
from mpidl.collectives import Group
from mpidl.errors import SecurityError
from mpidl.options import Place
from mpidl.storage.settings import ChannelConfig, open_channel
context = mpidl.init()
if os.environ["MPIDL_JOB_CERTIFICATE"]:
    assert Group(context.comm).protected
else:
    with pytest.raises(SecurityError):
        Group(context.comm)
tree = {"name": "tls-like", "scope": "all", "certificate": "j1", "rekey_records": 1024}
opened = open_channel(context, ChannelConfig.read(tree, Place()))
assert opened.comm is not context.comm and Group(mpidl.init().comm).protected
"""


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = make_site(tmp_path, monkeypatch)
    site.job("j1")
    (tmp_path / "site.toml").write_text('security.channel = {name = "tls-like", scope = "all"}')
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))
    monkeypatch.setenv("MPIDL_JOB_CERTIFICATE", "j1")
    return site


@pytest.mark.slow
def test_the_groups_of_a_launched_script_are_encrypted(site, tmp_path):
    require("torch")
    (tmp_path / "train.py").write_text(SCRIPT)
    words = "mpidl", "launch", "--run-dir", str(tmp_path / "run"), str(tmp_path / "train.py")
    job = finish(start(2, "python", "-m", *words))
    assert job.status == 0, job.err
    assert job.err.count("encrypted") == 1


@pytest.mark.slow
@pytest.mark.parametrize("certificate", ["j1", ""])
def test_the_file_of_the_site_applies_from_the_start(site, certificate):
    job = finish(start(2, "python", "-c", PROGRAM, MPIDL_JOB_CERTIFICATE=certificate))
    assert job.status == 0, job.err


@pytest.mark.parametrize("options", [{"is_python": False}, {"rank": 0}])
def test_a_launch_stops_only_if_it_has_traffic_to_encrypt(monkeypatch, options):
    monkeypatch.setenv("MPIDL_CHANNEL", "nodes")
    settings = ScriptLaunch("train.py", **options)
    assert not plan_encryption(settings, [0, 0])
    with pytest.raises(SecurityError):
        plan_encryption(settings, [0, 1])
    with pytest.raises(SecurityError):
        apply_encryption([0, 1], is_planned=False)


@pytest.mark.parametrize(("days", "count"), [(0.5, 0), (2, 1), (60, 2)])
def test_the_time_limit_is_compared_with_the_certificate_and_the_list(site, days, count):
    notes = []
    with route_notes(notes.append):
        check_job_lifetime(SecurityConfig(), 2, 1, days * 86400)
    assert sum("expires" in text for text in notes) == len(notes) == count


def test_an_expired_job_continues_after_the_advised_renewal(site, monkeypatch):
    from mpidl.security.channel.encrypted_ranks import load_credentials
    from mpidl.security.identity import validation

    site.job("short", lifetime=timedelta(seconds=1))
    monkeypatch.setenv("MPIDL_JOB_CERTIFICATE", "short")
    recipients = choose_protection(["short"], stored=True)
    monkeypatch.setattr(validation, "SKEW", timedelta())
    time.sleep(1.1)
    assert choose_protection(["short"], stored=True) == recipients
    with pytest.raises(SecurityError):
        choose_protection(["short"])
    with pytest.raises(ExpiredError) as caught:
        load_credentials()
    assert main(shlex.split(re.search("'mpidl (.*)'", caught.value.remedy)[1])) == 0
    load_credentials()
    assert choose_protection(["short"]) == recipients


def test_foreign_and_revoked_keys_are_not_renewed(site):
    from mpidl.security.authority.enrolment import issue_job

    with pytest.raises(ConfigError):
        issue_job(site.keys("ada"), "other", None, site.keys("j1"), renews=True)
    serial = site.identity("j1").chain[0].serial_number
    assert main(["keys", "revoke", "--serial", f"{serial:x}"]) == 0
    with pytest.raises(ExpiredError):
        issue_job(site.keys("ada"), "j1", None, site.keys("j1"), renews=True)


def test_a_job_decrypts_without_its_submitters_passphrase(site, tmp_path, monkeypatch):
    from mpidl.security.sealing import keys

    with Operation(seal_for=["ada", "j1"]), open_output(tmp_path / "result") as file:
        file.write(b"plaintext")
    keys.forget()
    monkeypatch.delenv("MPIDL_PASSPHRASE_FILE")
    assert b"plaintext" not in (tmp_path / "result").read_bytes()
    assert b"".join(map(bytes, read_plaintext_blocks(tmp_path / "result"))) == b"plaintext"
