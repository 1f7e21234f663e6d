"""The example examples/lora on a tiny random model, against transformers and PEFT."""

import json
from contextlib import closing

import pytest

from mpidl.cli.main import main
from tests.paths import ROOT
from tests.support.custom_runs import start
from tests.support.generation.base_model import EXAMPLE, save_base

pytestmark = [pytest.mark.peer, pytest.mark.filterwarnings("ignore:fan_in_fan_out")]
PROMPTS = "What is the symbol of iron?", "What is"


@pytest.mark.slow
def test_lora_from_jsonl_to_generation_and_adapter(tmp_path, context, capsys):
    peft = pytest.importorskip("peft")
    from transformers import AutoModelForCausalLM

    base, run, adapter = (str(tmp_path / name) for name in ("base", "run", "adapter"))
    tokenizer = save_base(base)
    arguments = {"path": str(EXAMPLE / "elements.jsonl"), "base": base}
    settings = {
        "data": {"train": f"{EXAMPLE}/finetune.py:Conversations", "train_args": arguments},
        "model": {"name": f"{EXAMPLE}/finetune.py:FineTuned", "base": base},
        "optim": {"name": "adamw", "lr": 0.02},
        "train": {"epochs": 8, "global_batch": 8, "micro_batches": 2, "output": run},
    }
    with closing(start(settings, context)) as trainer:
        checkpoint = ROOT / trainer.run().checkpoint
    assert checkpoint.stat().st_size <= 5 * trainer.parts.model.parameters.values.nbytes

    assert main(["export", run, adapter]) == 0
    assert "warning" not in capsys.readouterr().err
    model = peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), adapter)
    trained = trainer.parts.model.layers[0].module.model.state_dict()
    assert all(trained[name].equal(tensor) for name, tensor in model.state_dict().items())

    command = ["generate", run, "--json", "--temperature", "0", "--max-tokens", "9"]
    assert main([*command, *(f"--prompt={prompt}" for prompt in PROMPTS)]) == 0
    for result in json.loads(capsys.readouterr().out)["texts"]:
        inputs = tokenizer(result["prompt"], return_tensors="pt")
        tokens = model.generate(input_ids=inputs["input_ids"], max_new_tokens=9)[0].tolist()
        expected = tokenizer.decode(tokens[inputs["input_ids"].shape[1] :]).removesuffix("$")
        assert result["text"].split() == expected.split() != []

    for file in (tmp_path / "base").glob("tokenizer*"):
        file.unlink()
    assert main([*command, "--prompt=What"]) == 0  # the run stores the tokenizer
