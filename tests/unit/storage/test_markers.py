"""No command or entry point leaves plaintext of encrypted data, or evades a site's rules."""

import shutil
import tempfile
import venv
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint, storage
from mpidl.cli.main import COMMANDS, main
from mpidl.data.storage import hdf5
from mpidl.security.policy.access import sign_policy
from mpidl.security.sealing import keys, reader
from mpidl.storage.operation import close_journals
from tests.jobs.helpers import finish, start
from tests.support.data.records import FILES
from tests.support.tiny_models import save_tiny
from tests.unit.security.site import write
from tests.unit.storage import uses
from tests.unit.storage.scan import TEXT, VALUE, Scanner

RUN = """
[data]
train = "data/train"
test = "data/test"
[model]
name = "mlp"
hidden = [8]
[train]
global_batch = 16
output = "run"
"""
BOOK = """
[data]
train = "book"
[model]
name = "gpt"
width = 16
depth = 1
heads = 2
[train]
global_batch = 4
max_steps = 1
output = "writer"
"""
POLICY = """
version = 1
site = "cluster.example.org"
[[grants]]
role = "admin"
subjects = ["person:ada"]
"""
DENIED = 'data = ["/elsewhere/**"]\nmodels = ["elsewhere"]\n'
STRICT = """
require_sealed = true
require_signatures = true
sign_checkpoints = true
trusted = ["site"]
seal_for = ["ada"]
"""


def _make_inputs(raw):
    rows = [f"{n % 7},{VALUE},{n % 2 * VALUE},{TEXT}-{'ab'[n % 2]}" for n in range(64)]
    header = ",".join(f"{TEXT}_{name}" for name in ("a", "b", "leak", "label"))
    (raw / "table.csv").write_text("\n".join([header, *rows]))
    (raw / "book.txt").write_text(f"{TEXT} and {TEXT}. " * 20)
    with hdf5.open_file("fields.h5", "w") as file:
        file[TEXT], file["y"] = np.full((8, 4), VALUE, np.float32), np.arange(8) % 2
    Path("run.toml").write_text(RUN)
    Path("book.toml").write_text(BOOK)
    for line in (
        f"shard {raw}/table.csv --label {TEXT}_label --split 0.75,0.25 --out data --seal-for ada",
        f"shard {raw}/book.txt --window 8 --out book --seal-for ada",
        "seal fields.h5 --for ada",
        *(f"sign {folder} --identity ada" for folder in ("data/train", "data/test", "book")),
        *(f"train {name}.toml" for name in ("run", "book")),
    ):
        assert main(line.split()) == 0, line
    for path in Path().glob("*/checkpoints/*.h5"):
        assert main(["sign", str(path), "--identity", "ada"]) == 0


@pytest.fixture(scope="module")
def template(shared_site, tmp_path_factory):
    """A directory with encrypted data and runs, and bytes of the trained weights."""
    folder = tmp_path_factory.mktemp("template")
    with pytest.MonkeyPatch.context() as patch:
        shared_site.use(patch)
        patch.chdir(folder)
        keys.forget()
        _make_inputs(tmp_path_factory.mktemp("raw"))
        values = checkpoint.read_checkpoint(Path(uses.BEST)).buffers["parameters"]
    return folder, [values[:2].tobytes()]


@pytest.fixture
def scanner(template, own_site, tmp_path, monkeypatch):
    """Work in a copy of the template that also holds the temporary and cache directories."""
    root = shutil.copytree(template[0], tmp_path / "work")
    for variable, name in (("TMPDIR", "tmp"), ("XDG_CACHE_HOME", "cache")):
        (root / name).mkdir()
        monkeypatch.setenv(variable, str(root / name))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(root / "config"))
    monkeypatch.setattr(tempfile, "tempdir", str(root / "tmp"))
    monkeypatch.chdir(root)
    yield Scanner(root, template[1], monkeypatch)
    close_journals()


def _enforce(site, monkeypatch, policy, settings=""):
    path = site.folder / "site" / "policy.toml"
    write(path, policy.encode())
    sign_policy(path, site.authority)
    common = f'enforce_policy = true\nidentity = "ada"\naudit.folder = "{Path.cwd()}/audit"'
    (site.folder / "security.toml").write_text(f"[security]\n{common}\n{settings}")
    monkeypatch.setenv("MPIDL_SECURITY", str(site.folder / "security.toml"))


def _cases():
    cases = uses.COMMANDS | uses.ENTRY_POINTS | uses.TORCH_ENTRY_POINTS
    return [pytest.param(name, use, id=name.split()[0]) for name, use in cases.items()]


def _succeeds(name, use):
    if name in uses.TORCH_ENTRY_POINTS:
        pytest.importorskip("torch")
    return use.succeeds()


def test_every_command_and_entry_point_is_listed():
    assert {*uses.COMMANDS, *uses.OTHER_COMMANDS, "query"} == COMMANDS.keys()
    used = {word for name in uses.ENTRY_POINTS | uses.TORCH_ENTRY_POINTS for word in name.split()}
    methods = {f"Run.{name}" for name in vars(mpidl.Run) if not name.startswith("_")}
    assert {*mpidl._PUBLIC, *methods} - used - uses.OTHER_ENTRY_POINTS == set()


@pytest.mark.core("index")
@pytest.mark.ci("predict", "fleet")
@pytest.mark.slow
@pytest.mark.parametrize(("name", "use"), _cases())
def test_no_plaintext_is_left(name, use, scanner, curves):
    assert _succeeds(name, use)
    assert scanner.leaks() == []


@pytest.mark.ci("fit", "fleet")
@pytest.mark.slow
@pytest.mark.parametrize(("name", "use"), _cases())
def test_site_that_requires_signatures(name, use, scanner, own_site, monkeypatch):
    _enforce(own_site, monkeypatch, POLICY, STRICT)
    if name in ("bundle", "reproduce"):
        assert main(["train", "run.toml", "--overwrite"]) == 0
    assert _succeeds(name, use)
    assert scanner.leaks() == []
    trusted = storage.Access.of_site()
    for path in Path().rglob("step-*.h5"):
        if name != "rewrap":  # which invalidates signatures
            with trusted.file(path):
                pass


@pytest.mark.core("Predictor")
@pytest.mark.ci("report", "Reader")
@pytest.mark.slow
@pytest.mark.parametrize(("name", "use"), _cases())
def test_site_that_denies_reading(name, use, scanner, own_site, monkeypatch):
    _enforce(own_site, monkeypatch, POLICY + DENIED)
    opened = []
    monkeypatch.setattr(reader, "record_input", _spy(reader.record_input, opened))
    assert _succeeds(name, use) != use.restricted
    assert scanner.leaks() == []
    assert [path for path in opened if "shard" in path.name or path.name == "fields.h5"] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", uses.OTHER_COMMANDS)
def test_other_commands_with_an_audit_log(name, scanner, own_site, monkeypatch):
    """`query` needs a server, and has such a test in test_query.py."""
    _enforce(own_site, monkeypatch, POLICY)
    assert main(["verify", "data/train"]) == 0  # starts the log
    venv.create("environment", symlinks=True)
    words = [name, *uses.OTHER_COMMANDS[name].split()]
    if name in ("tune", "bench", "doctor"):
        job = finish(start(2, "mpidl", *words))
        assert job.status == 0, job.out + job.err
    else:
        assert main(words) == 0
    assert main(["audit", "verify"]) == 0


def _spy(record, opened):
    def record_and_remember(header, path):
        opened.append(Path(path))
        record(header, path)

    return record_and_remember


@pytest.mark.core("True")
@pytest.mark.ci
@pytest.mark.parametrize("deleted", [False, True])
def test_planted_plaintext_write_is_found(scanner, monkeypatch, deleted):
    monkeypatch.setattr(storage.Protection, "create_key", lambda self: None)
    assert main(["export", "run", "config.safetensors"]) == 0
    Path("config.safetensors").rename("config.json")  # a name that may be plaintext
    if deleted:
        Path("config.json").unlink()
    assert scanner.leaks() == ["config.json"]


@pytest.mark.slow
@pytest.mark.peer
def test_encrypted_records_with_a_policy_and_an_audit_log(
    scanner, own_site, monkeypatch, capfd, tmp_path
):
    save_tiny(tmp_path / "base", "LlamaForCausalLM")
    rows = [{"text": f"a q q {TEXT} {number}"} for number in range(8)]
    names = "plain.jsonl", "plain.csv", "groups.parquet"
    for name in names:
        (tmp_path / name).write_bytes(FILES[name](rows))
        assert main(["seal", str(tmp_path / name), "--for", "ada"]) == 0
    _enforce(own_site, monkeypatch, POLICY)
    jsonl, csv, parquet = (tmp_path / name for name in names)
    for line, status in (
        (f"predict ../base {parquet} --out a.jsonl", 0),
        (f"generate ../base --prompts {csv} --max-tokens 1 --out b.jsonl", 0),
        (f"evaluate ../base --data {jsonl}", 0),
        (f"shard {jsonl} --text text --out texts", 0),
        ("init texts --model ../base --out texts.toml", 0),
        ("train texts.toml --set model.max_length=2", 1),
    ):
        assert main(line.split()) == status, line
    assert "q q" not in capfd.readouterr().err
    assert main(f"predict ../base {csv} --header-row 2 --out c.jsonl".split()) == 1  # quotes a row
    assert scanner.leaks() == []
    log = b"".join(path.read_bytes() for path in Path("audit").rglob("*") if path.is_file())
    assert log.count(b"base/model.safetensors") == 4


@pytest.mark.ci
def test_a_c_export_encrypts_and_signs_all_its_files(scanner, own_site, monkeypatch, capsys):
    _enforce(own_site, monkeypatch, POLICY, STRICT)
    before = {path for path in Path().rglob("*") if path.is_file()}
    assert main(["export", "run", "net.c", "--loadable"]) == 0
    assert ("verified with" in capsys.readouterr().out) == bool(shutil.which("cc"))
    assert scanner.leaks() == []
    new = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    for marker in (b"net_predict", b"mpidlw"):
        assert not any(marker in new[path] for path in new.keys() - before)
    for name in ("net.c", "net.h", "net_mod.f90", "net.weights"):
        assert Path(f"{name}.sig") in new
        assert any(name.encode() in text for path, text in new.items() if "audit" in path.parts)
        assert main(["unseal", name, "--check"]) == 0
