"""What the site's policy does not grant, commands do not do."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.comm import launcher, mpi
from mpidl.data.admission import DataAccess
from mpidl.errors import ConfigError, MpidlError, SecurityError
from mpidl.security.audit.folder import read_logs
from mpidl.security.policy.access import sign_policy
from mpidl.security.signing.trusted import TrustedSigners
from mpidl.storage.operation import Operation, close_journals
from mpidl.storage.settings import SecurityConfig
from tests.unit.security.site import Site, write

pytestmark = pytest.mark.ci

POLICY = """
version = {version}
site = "cluster.example.org"
[[grants]]
role = "researcher"
subjects = ["job:*"]
submitters = ["ada"]
data = ["{data}/**"]
"""


def set_policy(site: Site, data: Path, version: int = 1) -> None:
    path = site.folder / "site" / "policy.toml"
    write(path, POLICY.format(version=version, data=data.resolve()).encode())
    sign_policy(path, site.authority)


def access(site: Site, who: str = "run-7") -> DataAccess:
    identity = str(site.keys(who))
    return DataAccess.of(SecurityConfig(enforce_policy=True, identity=identity))


def test_a_job_may_do_what_is_granted(own_site: Site, tmp_path: Path) -> None:
    for name in ("project/ct", "other"):
        (tmp_path / name).mkdir(parents=True)
    set_policy(own_site, tmp_path / "project")
    made = access(own_site)
    for right in ("train", "resume", "export"):
        made.require(right)
    made.require_data(tmp_path / "project" / "ct")
    (tmp_path / "project" / "link").symlink_to(tmp_path / "other")
    for folder in (tmp_path / "other", tmp_path / "project" / "link", tmp_path / "project" / ".."):
        with pytest.raises(SecurityError, match="not read"):
            made.require_data(folder)
    with pytest.raises(SecurityError, match="not audit"):
        made.require("audit")
    with pytest.raises(MpidlError):
        made.require_data(tmp_path / "nothing")
    with pytest.raises(ConfigError):
        made.require("everything")


def test_others_may_not(own_site: Site, tmp_path: Path) -> None:
    set_policy(own_site, tmp_path)
    with pytest.raises(SecurityError, match="not train"):
        access(own_site, "bob").require("train")
    own_site.issue("person", "carl", submit=True)
    own_site.job("run-8", by="carl")
    with pytest.raises(SecurityError, match="by ada"):
        access(own_site, "run-8").require("train")
    with pytest.raises(MpidlError):
        access(own_site, "nobody").require("train")
    serial = own_site.identity("run-7").chain[0].serial_number
    own_site.authority.revoke({serial})
    with pytest.raises(SecurityError, match="revoked"):
        access(own_site).require("train")


def test_without_the_setting_nobody_is_asked(tmp_path: Path) -> None:
    made = DataAccess.of(SecurityConfig())
    made.require("train")
    made.require_data(tmp_path / "nothing")


def test_a_run_cannot_leave_out_what_the_site_enforces() -> None:
    site = SecurityConfig(enforce_policy=True)
    assert SecurityConfig().within(site).enforce_policy


MEMBERS = """
version = 1
site = "cluster.example.org"
[[grants]]
role = "member"
subjects = ["person:bob"]
data = ["{folder}/open/**"]
models = ["{folder}/open/**"]
"""
OPEN, SECRET = "open/model.h5", "secret/model.h5"
REFUSED = [
    (("export", OPEN, "a.onnx"), "export"),
    (("quantize", OPEN, "--mode", "none", "--no-fold", "--out", "copy.h5"), "export"),
    (("unseal", OPEN, "--out", "plain"), "export"),
    (("rewrap", OPEN, "--add", "bob"), "export"),
    (("seal", OPEN, "--for", "bob", "--out", "other"), "export"),
    (("evaluate", SECRET), "infer"),
    (("generate", SECRET, "--prompt", "a"), "infer"),
    (("predict", SECRET, "open/x.npy", "--out", "p.h5"), "infer"),
    (("predict", OPEN, "secret/x.npy", "--out", "p.h5"), "read"),
    (("shard", "secret/x.npy", "--out", "data"), "read"),
    (("look", "secret/x.npy"), "read"),
    (("keys", "issue", "--person", "eve"), "keys"),
    (("keys", "revoke", "ada"), "keys"),
    (("keys", "rotate", "bob"), "keys"),
    (("audit", "show"), "audit"),
]


@pytest.fixture
def member(own_site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder in which bob, who may use some models, gives commands."""
    path = own_site.folder / "site" / "policy.toml"
    write(path, MEMBERS.format(folder=tmp_path.resolve()).encode())
    sign_policy(path, own_site.authority)
    for name in ("open", "secret"):
        (tmp_path / name).mkdir()
        for file in ("model.h5", "x.npy"):
            (tmp_path / name / file).write_bytes(b"not read")
    settings = f'identity = "bob"\nenforce_policy = true\naudit = {{folder = "{tmp_path}/audit"}}'
    (tmp_path / "site.toml").write_text(f"[security]\n{settings}\n")
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def listed(folder: Path) -> set[Path]:
    """All files but those of the log, and of the versions of policies that were seen."""
    return {path for path in folder.rglob("*") if not {"audit", ".seen.json"} & {*path.parts}}


@pytest.mark.parametrize(("words", "right"), REFUSED, ids=[" ".join(w[:2]) for w, _ in REFUSED])
def test_commands_ask_before_they_begin(
    member: Path, capsys: pytest.CaptureFixture[str], words: tuple[str, ...], right: str
) -> None:
    before = listed(member)
    assert main([*words]) == 1
    assert re.search(f"person:bob .*not {right}", capsys.readouterr().err)
    assert listed(member) == before
    if right != "audit":  # to look at the log is no event
        records = read_logs(member / "audit", member / "audit", None).records
        assert [(one.action, one.decision) for one in records[1:-1]] == [
            (f"{words[0]}.started", "done"),
            (f"{words[0]}.failed", "denied"),
        ]


def test_what_is_done_with_keys_is_recorded(
    own_site: Site, member: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A list is renewed without a right, so that a site cannot lock itself out."""
    (member / "a.txt").write_text("a")
    assert main(["keys", "issue", "--job", "run-9", "--by", "ada"]) == 0
    assert main(["keys", "revoke"]) == 0
    assert main(["seal", "a.txt", "--for", "bob"]) == 0
    assert main(["sign", "a.txt", "--identity", "ada"]) == 0
    assert main(["policy", "sign", str(own_site.folder / "site" / "policy.toml")]) == 0
    records = read_logs(member / "audit", member / "audit", TrustedSigners.load(["site"])).records
    found = [one for one in records if one.action.endswith(".result")]
    assert [one.action.partition(".")[0] for one in found] == [
        "keys", "keys", "seal", "sign", "policy",
    ]  # fmt: skip
    serial = f"{own_site.identity('run-9').chain[0].serial_number:040x}"
    assert f"certificate: {serial}" in found[0].details["serials"]
    assert found[2].details == {"sealed": ["a.txt"]} and found[3].details == {"identity": ["ada"]}


@pytest.fixture
def one_level(own_site, tmp_path, monkeypatch):
    """Grant the entries of the current folder, but not their subfolders such as data/train."""
    monkeypatch.chdir(tmp_path)
    np.savez("a.npz", x=np.arange(120.0).reshape(40, 3), y=np.arange(40.0))
    assert not main(["shard", "a.npz", "--split", "0.5,0.5", "--out", "data"])
    mpidl.fit("data", model="mlp", epochs=1, output="run", verbose=False)
    Path("data/b.npz").write_bytes(Path("a.npz").read_bytes())
    path = own_site.folder / "site" / "policy.toml"
    write(path, POLICY.format(version=1, data=tmp_path.resolve()).replace("**", "*").encode())
    sign_policy(path, own_site.authority)
    Path("site.toml").write_text('[security]\nidentity = "run-7"\nenforce_policy = true')
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))


def test_a_granted_folder_does_not_grant_the_datasets_below_it(one_level, own_site, capsys):
    made = access(own_site)
    made.require_data("data")
    made.require_data("data/b.npz")  # as for the images that records refer to
    with pytest.raises(SecurityError, match="not read"):
        made.require_data("data/train")
    for words in "data data/train", "data/train data", "data data/b.npz":
        assert main(["look", *words.split()]) and "not read" in capsys.readouterr().err
    assert not main(["init", "data"])  # it finds the splits itself


def test_quantize_needs_the_right_to_read_its_samples(one_level, capsys):
    command = ["quantize", "run", "--out", "small.h5"]
    for data in [], ["--data", "data/train"], ["--data", "data/b.npz"]:
        assert main(command + data) and "not read" in capsys.readouterr().err
    assert not Path("small.h5").exists()


@pytest.mark.parametrize("file", ["a.npz", "a.csv"])
def test_fit_may_read_its_own_copy_of_granted_samples(one_level, file):
    Path("a.csv").write_text("x,y\n" + "".join(f"{n / 3},{n / 7}\n" for n in range(40)))
    for output in ("runs/first", "runs/second"):
        mpidl.fit(file, "y", model="mlp", epochs=1, output=output, verbose=False)
    with pytest.raises(SecurityError, match="not read"):
        mpidl.fit("data/b.npz", model="mlp", epochs=1, verbose=False)
    (copy,) = Path("runs/data").glob("*/train")
    with pytest.raises(SecurityError, match="not read"):
        mpidl.Reader(copy)


@pytest.mark.core
def test_a_member_without_the_first_rank_is_checked_and_audited(one_level, monkeypatch):
    Path("data/train").rename("granted")
    denied = next(Path("data").glob("*/manifest.json")).parent
    site, audit = Path("site.toml"), Path("audit").resolve()
    site.write_text(f'{site.read_text()}\naudit.folder = "{audit}"')
    monkeypatch.setattr(launcher, "rank", lambda: 1)
    with Operation():
        for comm in None, mpi.load().COMM_SELF:
            mpidl.Reader("granted", comm=comm).close()
            with pytest.raises(SecurityError, match="not read"):
                mpidl.Reader(denied, comm=comm)
    close_journals()
    assert [one.action for one in read_logs(audit, audit, None).records].count("data.opened") == 1
    with Operation(SecurityConfig(enforce_policy=True, identity="absent")):
        for _ in range(2):
            with pytest.raises(mpidl.MpidlError, match="absent"):
                mpidl.Reader("granted")


def test_init_runs_its_trial_only_with_the_right_to_train(own_site, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).random((100, 2))
    np.savez("a.npz", x=x, y=x[:, 0] * x[:, 1])
    assert not main(["shard", "a.npz", "--out", "data"])
    Path("site.toml").write_text('[security]\nidentity = "run-7"\nenforce_policy = true')
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))
    path = own_site.folder / "site" / "policy.toml"
    for version, role in enumerate(["researcher", "member"], 1):
        policy = POLICY.format(version=version, data=tmp_path.resolve())
        write(path, policy.replace("researcher", role).encode())
        sign_policy(path, own_site.authority)
        assert not main(["init", "data", "--overwrite"])
        assert ("exact data" in Path("run.toml").read_text()) == (role == "researcher")


def test_init_writes_no_error_of_its_trial_on_encrypted_data(own_site, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).random((100, 2))
    np.savez("a.npz", x=x, y=x[:, 0] * x[:, 1])
    assert not main(["shard", "a.npz", "--out", "data", "--seal-for", "ada"])
    assert not main(["init", "data"])
    reason = Path("run.toml").read_text().partition("[model]")[2].partition("name =")[0]
    assert "exact data" in reason and not re.search(r"\d", reason)
