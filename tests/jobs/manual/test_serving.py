"""docs/reference/serving.md. The servers listen on their default ports in a network namespace."""

from __future__ import annotations

import json
import re
import shutil

import numpy as np
import pytest

from tests.jobs.manual import inputs
from tests.jobs.manual.clone import make_clone
from tests.jobs.manual.pages import checks
from tests.paths import ROOT
from tests.support.tiny_models import draw_texts, save_tiny

PAGE = "docs/reference/serving.md"
SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def train_cnn(terminal):
    np.savez(terminal.folder / "images.npz", **inputs.images(100))
    inputs.train_model(terminal, "cnn", "images.npz", '{ name = "cnn", channels = [4] }')
    np.save(terminal.folder / "x.npy", inputs.images(5)["image"])


def expected_labels(terminal):
    terminal.prepare("predict runs/cnn x.npy --out expected.npz --overwrite")
    return np.load(terminal.folder / "expected.npz")["label"]


@pytest.mark.slow
@checks(PAGE, serve="mpidl serve runs/cnn ", rest="health/ready", grpc="import tritonclient")
@checks(PAGE, load="bench serve", query="histogram_quantile", client="with mpidl.InferenceClient")
def test_clients(terminal, serve, rest, grpc, load, query, client):
    train_cnn(terminal)
    terminal.isolate_network()
    with terminal.serving(serve, "runs/cnn/endpoint.json"):
        output = terminal.run(rest)
        assert output.startswith("200\n") and '"error"' not in output
        assert re.search(r'"outputs":.*"probability".*"data"', output)
        assert re.search(r"mpidl_\w+", terminal.text(query))[0] + "{" in output
        probabilities = terminal.python(grpc).strip("[]\n").split()
        assert sum(map(float, probabilities)) == pytest.approx(1, abs=1e-3)
        assert re.fullmatch(r"\[\d \d\]\n", terminal.python(client))
        table = terminal.run(load)
        assert "errors" in table and "32 client(s)" in table and "1000/s" in table
    assert (terminal.folder / "load.png").is_file()


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.timeout(300)
@checks(PAGE, commands="chat.jsonl", client="import OpenAI")
def test_from_a_chat_file_to_a_reply(terminal, commands, client):
    """The server starts after the base model has been deleted."""
    pytest.importorskip("openai")
    peft = pytest.importorskip("peft")
    base, tokenizer = save_tiny(terminal.folder / SMOL, "LlamaForCausalLM")
    chats = [
        {"messages": [{"role": "user", "content": text}, {"role": "assistant", "content": text}]}
        for text in draw_texts(10, 6)
    ]
    terminal.save("chat.jsonl", *map(json.dumps, chats))
    *training, serve = terminal.text(commands).splitlines()
    output = terminal.run_pooled("\n".join(training))
    assert "next: mpidl generate runs/chat " in output
    terminal.prepare("export runs/chat adapter")
    model = peft.PeftModel.from_pretrained(base, terminal.folder / "adapter")
    question = [{"role": "user", "content": "What is a rank?"}]
    ids = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt")
    tokens = model.generate(**ids, max_new_tokens=20)[0, ids["input_ids"].shape[1] :]
    expected = tokenizer.decode(tokens).removesuffix("<end>").strip()
    shutil.rmtree(terminal.folder / SMOL)

    terminal.isolate_network()
    with terminal.serving(serve, "runs/chat/endpoint.json") as server:
        assert terminal.python(client).strip() == expected != ""
        assert "OPENAI_BASE_URL=http://127.0.0.1:8000/v1" in server.output


@pytest.mark.slow
@checks(PAGE, requests="models/trees")
def test_table_columns(terminal, requests):
    table = inputs.plants(90)[["height", "species"]].assign(soil=["clay", "sand"] * 45)
    table.to_csv(terminal.folder / "trees.csv", index=False)
    inputs.train_model(terminal, "trees", "trees.csv", '{ name = "mlp" }', "--label species")
    terminal.isolate_network()
    with terminal.serving("mpidl serve runs/trees", "runs/trees/endpoint.json"):
        output = terminal.run(requests)
    metadata, end = json.JSONDecoder().raw_decode(output)
    assert all(name in str(metadata) for name in ("columns", "soil", "classes", "pine"))
    assert [tensor["shape"] for tensor in json.loads(output[end:])["outputs"]][:2] == [[2], [2, 3]]


@pytest.mark.slow
@checks(PAGE, requests="generate_stream")
def test_text_generation(terminal, requests):
    inputs.train_gpt(terminal, "gpt")
    terminal.isolate_network()
    with terminal.serving("mpidl serve runs/gpt", "runs/gpt/endpoint.json"):
        output = terminal.run(requests)
    assert '"text_output"' in output and '"details"' in output
    assert re.search(r'data: .*"done": ?true', output)


@pytest.mark.slow
@checks(PAGE, setup="--identity server", triton="ssl_target_name_override")
def test_access_control(terminal, slurm, setup, triton):
    train_cnn(terminal)
    terminal.log_in("admin")
    terminal.isolate_network()
    assert "label,probability_0" in terminal.run(setup)
    assert "authentication failed" in terminal.run("mpidl query runs/cnn --input x.npy", status=1)
    assert terminal.python(triton).strip().endswith("image")


@pytest.mark.slow
@checks(PAGE, models="[server]")
def test_several_models(terminal, models):
    folder = terminal.folder
    train_cnn(terminal)
    (folder / "runs/old").symlink_to("cnn")
    (folder / "runs/new/checkpoints").mkdir(parents=True)
    best = folder / "runs/cnn/checkpoints/best.h5"
    shutil.copy(best, folder / "runs/new/checkpoints/step-00000900.h5")
    terminal.save("models.toml", models)
    terminal.isolate_network()
    with terminal.serving("mpirun -n 3 mpidl serve models.toml", "endpoint.json"):
        terminal.run("mpidl query models.toml --model both --input x.npy --output out.npz")
    np.testing.assert_array_equal(np.load(folder / "out.npz")["label"], expected_labels(terminal))


@pytest.mark.slow
@pytest.mark.peer
def test_the_simulation_follows_the_exact_reaction(terminal):
    pytest.importorskip("torch")
    shutil.copytree(ROOT / "examples" / "surrogate", terminal.folder, dirs_exist_ok=True)
    terminal.prepare("train run.toml")
    u, growth = np.float64(np.arange(4096) % 512 < 16), np.exp(0.1)
    for _ in range(100):
        u += 0.2 * (np.roll(u, 1) - 2 * u + np.roll(u, -1))
        u = growth * u / (1 + (growth - 1) * u)
    np.save(terminal.folder / "u.npy", [[0.0], [1.0]])
    terminal.isolate_network()
    with terminal.serving("mpidl serve models.toml", "endpoint.json"):
        mean = float(terminal.run("mpirun -n 2 python simulate.py").split()[-1])
        assert terminal.run("mpidl query . --input u.npy").split() == ["next_0", "0.0", "1.0"]
        assert "none" in terminal.run("mpidl bench serve . --seconds 0.1 --clients 1")
        terminal.run("mpidl bench serve . --seconds 0.1 --clients 1 --batch 20000", status=1)
    assert mean == pytest.approx(u.mean(), rel=0.05)


@checks(PAGE, job="serve.sbatch runs/cnn\n", tunnel="ssh -N", on_node="srun --jobid")
def test_batch_job(terminal, slurm, job, tunnel, on_node):
    make_clone(terminal)
    train_cnn(terminal)
    terminal.run(job)
    labels = np.load(terminal.folder / "out.npz")["label"]
    np.testing.assert_array_equal(labels, expected_labels(terminal))
    log = (terminal.folder / "serve-4711.out").read_text()
    terminal.assert_shown(tunnel, log, r"\d{5}")  # any free ports
    assert "label,probability_0" in terminal.run(on_node)


@pytest.mark.slow
@checks(PAGE, job="--channel")
def test_requests_as_files(terminal, slurm, job):
    make_clone(terminal)
    train_cnn(terminal)
    terminal.env["SCRATCH"] = str(terminal.home)
    terminal.run(job)
    labels = np.load(terminal.folder / "out.npz")["label"]
    np.testing.assert_array_equal(labels, expected_labels(terminal))
