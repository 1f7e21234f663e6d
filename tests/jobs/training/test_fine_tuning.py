"""Fine-tuning a Hugging Face model on several ranks, against transformers in one process."""

from importlib.util import find_spec

import pytest

from mpidl.cli.main import main
from mpidl.report.metrics import read_metrics
from tests.jobs.helpers import has_line, mpidl
from tests.unit.finetune import bases

pytestmark = [
    pytest.mark.peer,
    pytest.mark.skipif(not find_spec("peft"), reason="run make setup-peers"),
]
SETTINGS = """
data.train = "{folder}/data"
model = {{ name = "mpidl.finetune.modules:CausalLM", base = "{folder}/base" }}
optim = {{ lr = 0.1, momentum = 0, weight_decay = 0, schedule = "constant" }}
train = {{ epochs = 3, global_batch = 8, log_every = 1, output = "{folder}/run" }}
"""
ZERO = "sync.strategy=zero", "sync.stage=3", "sync.bucket_mib=0.004"


@pytest.fixture
def expected(tmp_path):
    """Write the run's files, and return the losses of transformers."""
    reference = bases.save_base(tmp_path / "base", "llama")
    chats = bases.draw_chats()
    bases.write_records(tmp_path / "chat.jsonl", [{"messages": chat} for chat in chats])
    assert main(["shard", f"{tmp_path}/chat.jsonl", "--out", f"{tmp_path}/data"]) == 0
    (tmp_path / "run.toml").write_text(SETTINGS.format(folder=tmp_path))
    return bases.train_plainly(reference, bases.encode_chats(chats), 3, 0.1)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_lora_run_passes_mpidl_check(tmp_path, expected):
    checked = mpidl(2, "check", f"{tmp_path}/run.toml", "--set", "model.lora_rank=2")
    assert checked.status == 0, checked.out + checked.err


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_ranks_zero_and_resume(tmp_path, expected):
    def job(command, *settings, flags=()):
        words = [word for setting in settings for word in ("--set", setting)]
        return mpidl(2, command, f"{tmp_path}/run.toml", *words, *flags)

    def assert_losses(finished):
        assert finished.status == 0, finished.err
        assert "warning" not in finished.err
        records = read_metrics(tmp_path / "run/metrics.jsonl")
        losses = [record["loss"] for record in records if record["kind"] == "step"]
        assert losses == pytest.approx(expected, abs=1e-5)

    assert_losses(job("train"))
    too_long = job("train", "model.max_length=20", flags=["--overwrite"])
    assert too_long.status and has_line(too_long.err, "sample", "too long"), too_long.err
    assert job("train", *ZERO, "train.max_steps=1", flags=["--overwrite"]).status == 0
    (tmp_path / "base").rename(tmp_path / "moved")
    assert_losses(job("train", *ZERO, flags=["--resume"]))
