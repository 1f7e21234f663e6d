"""Generation stops at the end-of-text token, in the server and in `mpidl generate`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from mpidl.cli.main import main
from mpidl.errors import ConfigError
from mpidl.generation.text import Coder
from tests.support.serving.generation import stream
from tests.unit.serving.served import Served, serve

pytestmark = pytest.mark.ci

tokenizers = pytest.importorskip("tokenizers")


def save_tokenizer(folder: Path, *special: str) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    vocabulary = {token: number for number, token in enumerate(["a", "b", "c", *special])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="a"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(list(special))
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder / "tokenizer.json"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Train a model that continues "a" with "b c <end> a b c <end> ..."."""
    made = tmp_path_factory.mktemp("eos")
    tokenizer = save_tokenizer(made / "tokenizer", "<end>")
    tokenizer.with_name("tokenizer_config.json").write_text('{"eos_token": "<end>"}')
    (made / "text.txt").write_text("a b c <end> " * 600)
    (made / "run.toml").write_text(
        f'data.train = "{made}/data"\noptim = {{ name = "adam", lr = 0.02 }}\n'
        'model = { name = "gpt", width = 16, depth = 1, heads = 2 }\n'
        f'train = {{ epochs = 4, global_batch = 16, output = "{made}/run" }}\n'
    )
    options = "--window", "9", "--tokenizer", str(tokenizer), "--out", f"{made}/data"
    assert not main(["shard", f"{made}/text.txt", *options])
    assert not main(["train", f"{made}/run.toml"])
    return made


def test_the_command_stops(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["generate", f"{folder}/run", "--tokenizer", f"{folder}/tokenizer", "--prompt", "a"]
    command += ["--temperature", "0", "--max-tokens", "4"]
    for options, expected in ([], "a b c\n"), (["--ignore-eos"], "a b c <end> a\n"):
        assert not main([*command, *options])
        assert capsys.readouterr().out == expected


@pytest.mark.parametrize("name", ["tokenizer/tokenizer.json", "owner/model"])
def test_the_server_stops(
    folder: Path, context: Any, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    hub = pytest.importorskip("huggingface_hub")

    def find_cached(model: str, file: str, revision: str | None) -> object:
        assert model == "owner/model"
        path = folder / "tokenizer" / file
        return str(path) if path.exists() else object()  # the cache's marker for an absent file

    async def complete(served: Served, prompt: str, **parameters: Any) -> tuple[str, str, int]:
        body = {"text_input": prompt, "parameters": {"temperature": 0} | parameters}
        status, response = await served.call("m/generate", body)
        assert status == 200, response
        details = response["details"]
        return response["text_output"], details["finish_reason"], details["tokens"]

    async def test(served: Served) -> None:
        assert await complete(served, "a", stop=None, seed=None) == (" b c", "stop", 2)
        assert await complete(served, "a b c") == ("", "stop", 0)
        assert await complete(served, "c <end> a", max_new_tokens=1) == (" b", "length", 1)
        longer = {"ignore_eos": True, "max_tokens": 4}
        assert await complete(served, "a", **longer) == (" b c <end> a", "length", 4)
        _, events = await stream(served, "a", temperature=0)
        assert [event["text_output"] for event in events if event["text_output"]] in (
            [" b c"],
            [" b", " c"],
        )
        assert events[-1]["details"]["finish_reason"] == "stop"

    monkeypatch.setattr(hub, "try_to_load_from_cache", find_cached)
    (folder / "models.toml").write_text(f'[models.m]\npath = "run"\ntokenizer = "{name}"\n')
    serve(folder / "models.toml", context, test)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (
            {
                "generation_config.json": {"eos_token_id": [3, 4]},
                "config.json": {"eos_token_id": 1},
            },
            (3, 4),
        ),
        ({"config.json": {"eos_token_id": 0}, "tokenizer_config.json": {"eos_token": "<x>"}}, (0,)),
        (
            {"config.json": {"eos_token_id": 50256}, "tokenizer_config.json": {"eos_token": "<x>"}},
            (3,),
        ),
        ({"special_tokens_map.json": {"eos_token": {"content": "<x>"}}}, (3,)),
    ],
)
def test_declared_tokens(tmp_path: Path, files: dict[str, Any], expected: Any, capsys: Any) -> None:
    tokenizer = save_tokenizer(tmp_path, "<x>", "</s>")
    for name, content in files.items():
        (tmp_path / name).write_text(json.dumps(content))
    assert Coder(5, tokenizer).eos == expected
    assert Coder(5, tokenizer, eos=[2]).eos == (2,)
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("special", "expected"), [(["</s>"], (3,)), (["<x>"], ()), (["</s>", "<eos>"], ())]
)
def test_undeclared_tokens_are_reported(
    tmp_path: Path, special: list[str], expected: Any, capsys: Any
) -> None:
    assert Coder(3 + len(special), save_tokenizer(tmp_path, *special)).eos == expected
    assert "eos_token" in capsys.readouterr().err


def test_a_declared_token_must_exist(tmp_path: Path) -> None:
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": "</s>"}')
    with pytest.raises(ConfigError, match="eos_token"):
        Coder(3, save_tokenizer(tmp_path))
