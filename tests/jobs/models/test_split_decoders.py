"""Whole commands with a Hugging Face decoder that is split over ranks."""

from pathlib import Path

import pytest

from tests.jobs.helpers import finish, mpidl, start
from tests.support.inference.jsonl import read_jsonl, write_jsonl
from tests.support.peak_memory import peak_bytes
from tests.support.serving.job import Serving
from tests.support.serving.posting import post
from tests.support.tiny_decoders import LENGTH, save_decoder
from tests.support.tiny_models import draw_texts

pytestmark = [pytest.mark.peer, pytest.mark.slow]
GENERATE = "generate", "base", "--prompts=in.jsonl", "--max-tokens=6", "--batch-size=2"
FAULTY = """
import os, signal, sys
from mpidl.cli.main import main
from mpidl.comm.context import init
from mpidl.generation.paged_model import PagedModel

def run(self, task, hidden=None):
    if task.what == "sample" and init().rank:
        os.kill(os.getpid(), getattr(signal, sys.argv[1]))
    return original(self, task, hidden)

original, PagedModel.run = PagedModel.run, run
sys.exit(main(sys.argv[2:]))
"""


@pytest.fixture(autouse=True)
def _model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_decoder("base", "llama")
    texts = [f"a {text}" for text in draw_texts(70)]
    texts[50] = "a " * (LENGTH + 1)
    write_jsonl("in.jsonl", [{"prompt": text} for text in texts])
    write_jsonl("texts.jsonl", [{"text": text} for text in texts])


def test_two_pipelines_generate_and_score_as_one_rank():
    for command in GENERATE, ("predict", "base", "texts.jsonl", "--batch-size=2"):
        results = []
        for ranks, options in (1, ()), (4, ("--parallel=pipeline=2",)):
            files = "--out=out.jsonl", "--errors=bad.jsonl", "--overwrite"
            # PyTorch's rounding depends on the number of threads
            job = mpidl(ranks, *command, *options, *files, OMP_NUM_THREADS="1")
            assert job.status == 0, job.err
            results.append((read_jsonl("out.jsonl"), read_jsonl("bad.jsonl")))
        assert results[0] == results[1] and len(results[0][1]) == 1
    job = mpidl(4, *GENERATE, "--parallel=pipeline=2", OMP_NUM_THREADS="1")
    assert job.status == 1 and job.err.count("context length") == 1, job.err


@pytest.mark.parametrize("sizes", ["pipeline=2", "tensor=2"])
def test_a_server_generates_with_a_group(sizes):
    server = Serving(Path("base"), ranks=3, options=("--parallel", sizes, "--dtype=float32"))
    try:
        body = {"model": "base", "prompt": "a b", "max_tokens": 6, "temperature": 0}
        answer = post(f"http://{server.http}/v1/completions", body)
    finally:
        job = server.stop()
    assert job.status == 75, job.err
    options = "--prompt=a b", "--no-chat", "--max-tokens=6", "--temperature=0", "--json"
    (expected,) = mpidl(1, "generate", "base", *options).result["texts"]
    assert answer["choices"][0]["text"] == expected["text"]


@pytest.mark.parametrize("sizes", ["pipeline=2", "tensor=2"])
@pytest.mark.parametrize("fault", ["SIGKILL", "SIGSTOP"])
def test_a_dead_rank_ends_the_job(fault, sizes, monkeypatch):
    monkeypatch.setenv("MPIDL_WATCHDOG", "10")
    command = "python", "-c", FAULTY, fault, *GENERATE, f"--parallel={sizes}", "--out=out.jsonl"
    job = finish(start(2, *command, "--errors=bad.jsonl"))
    assert job.status and "rank 1" in job.err, job.err


@pytest.mark.parametrize("sizes", ["pipeline=2", "tensor=2"])
@pytest.mark.parametrize(("name", "dtype"), [("llama", "float32"), ("mixtral", "bfloat16")])
def test_a_rank_loads_only_its_part(name, dtype, sizes):
    peaks, file_bytes = [], []
    for layers in 2, 10:
        folder = Path(f"large-{layers}")
        shapes = {"hidden_size": 512, "intermediate_size": 2048, "head_dim": 128}
        save_decoder(folder, name, "bfloat16", num_hidden_layers=layers, **shapes)
        file_bytes.append((folder / "model.safetensors").stat().st_size)
        options = f"--dtype={dtype}", f"--parallel={sizes}", "--prompt=a", "--max-tokens=2"
        peaks.append(peak_bytes(2, "generate", str(folder), *options))
    part = (file_bytes[1] - file_bytes[0]) * (2 if dtype == "float32" else 1) / 2
    assert peaks[1] - peaks[0] <= 1.3 * part
