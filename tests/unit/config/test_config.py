"""The configuration: what is accepted, and what is refused with which words."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.registry import Choice, Selection
from mpidl.config import Config, load_config
from mpidl.config.sections import ModelConfig
from mpidl.errors import CheckpointError, ConfigError
from mpidl.models import build_layers
from mpidl.models.weights import save_weights
from mpidl.nn import Model
from mpidl.options import Place, Section, documented, is_section
from tests.paths import ROOT
from tests.support.requirements import needs_torch

MINIMAL = '[data]\ntrain = "x"\n'


def example(path):
    marks = [needs_torch] if ".py:" in path.read_text() else []
    return pytest.param(path, marks=marks, id=f"{path.parent.name}/{path.name}")


EXAMPLES = [
    example(path)
    for path in sorted((ROOT / "examples").glob("*/*.toml"))
    if path.name != "models.toml"  # of a server
]


def config(tmp_path: Path, text: str, *overrides: str) -> Config:
    path = tmp_path / "run.toml"
    path.write_text(text)
    return load_config(path, list(overrides))


def test_a_mark_of_the_byte_order_is_no_error(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_bytes(b"\xef\xbb\xbf[data]\r\ntrain = 'x'\r\n")
    assert load_config(path).data.train == "x"


def test_defaults_and_overrides(tmp_path: Path) -> None:
    found = load_config(tmp_path / "run.toml", []) if config(tmp_path, MINIMAL) else None
    assert (
        found is not None
        and found.train.global_batch == 128
        and found.sync.options.algorithm == "auto"
    )
    path = tmp_path / "run.toml"
    changed = load_config(
        path, ["optim.lr=0.5", "model.name=mlp", "model.hidden=[3]", "data.shuffle=false"]
    )
    assert (
        changed.optim.lr == 0.5
        and changed.model.name == "mlp"
        and changed.model.options.hidden == (3,)
    )
    assert changed.data.shuffle is False


@pytest.mark.ci
def test_a_model_follows_the_file_that_it_starts_from(tmp_path: Path) -> None:
    small = build_layers("mlp", (4,), 3, {"hidden": [7]})
    save_weights(
        Model(small, (4,), NumpyOps()),
        tmp_path / "model.safetensors",
        {"name": "mlp", "hidden": [7]},
    )
    weights = f"model.weights={tmp_path}"  # the folder is enough
    (tmp_path / "run.toml").write_text(MINIMAL)

    def model(*given: str) -> ModelConfig:
        return load_config(tmp_path / "run.toml", [weights, *given]).model

    found = model()
    assert (found.name, found.options.hidden) == ("mlp", (7,))
    assert found.weights == str(tmp_path / "model.safetensors")
    assert model("model.hidden=[9]").options.hidden == (9,)
    assert model("model.name=cnn").options == ModelConfig.read({}, Place()).options
    with pytest.raises(CheckpointError, match="no such file"):
        model(f"model.weights={tmp_path}/none.safetensors")


@pytest.mark.ci
def test_the_command_line_is_read_as_it_is_meant(tmp_path: Path) -> None:
    """Shells take quotes away, and people write numbers shorter than TOML wants them."""
    text = MINIMAL + '[sync]\ncompression = "topk"\n'
    for output in ("2026", "2026-12-23", "12:30:00"):
        found = config(tmp_path, text, f"train.output={output}", "optim.lr=.5", "optim.momentum=0.")
        assert (found.train.output, found.optim.lr) == (output, 0.5)
    found = config(tmp_path, text, "sync.compression.ratio=0.5")
    assert found.sync.options.compression.name == "topk"
    assert found.sync.options.compression.options.ratio == 0.5
    found = config(tmp_path, text, "model=mlp", "model.hidden=[3]", "sync=zero", "sync.stage=1")
    assert found.model.options.hidden == (3,) and found.sync.options.stage == 1


@pytest.mark.parametrize(
    ("text", "overrides", "words"),
    [
        (MINIMAL + "[optm]\nlr = 1", [], "'optm'"),
        (MINIMAL, ["optim.lrr=1"], "optim.lr"),
        (MINIMAL, ["optim.lr=0"], "optim.lr"),
        (MINIMAL, ["optim.lr='a'"], "optim.lr"),
        (MINIMAL, ["optim"], "section.key=value"),
        (MINIMAL, ["optim.lr.x=1"], "optim.lr"),
        (MINIMAL, ["optim=3"], "[optim]"),
        (MINIMAL, ["train.micro_batches=3000"], "too few"),
        (
            MINIMAL,
            ["train.micro_batches=1048576", "train.global_batch=6"],
            "6 samples",
        ),
        (MINIMAL, ["optim.schedule=step"], "milestones"),
        (MINIMAL, ["sync.algorithm=rnig"], "sync.algorithm"),
        ("[data]\n", [], "train"),
        ("= 3", [], "TOML"),
        ("x = " + "[" * 5000, [], "TOML"),
        ("x = " + "9" * 5000, [], "TOML"),
        ("", ["train.seed=" + "9" * 5000], "train.seed"),
        ("", ["optim.lr=1\noptim.x=2"], "section.key=value"),
        ("", ["sync.bucket_mib=1e308"], "sync.bucket_mib"),
        ("", ["sync.strategy=local_sgd", "sync.start_epoch=1e308"], "start_epoch"),
    ],
)
def test_refused(tmp_path: Path, text: str, overrides: list[str], words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, text, *overrides)
    assert words in str(caught.value) and caught.value.remedy


@pytest.mark.parametrize("url", ["http://bob:secret@host/set", "https://host:80/set?sig=secret"])
@pytest.mark.parametrize("key", ["train", "test"])
def test_a_url_with_a_secret_is_refused_without_showing_it(
    tmp_path: Path, key: str, url: str
) -> None:
    with pytest.raises(ConfigError, match="password") as caught:
        config(tmp_path, MINIMAL, f"data.{key}={url}")
    assert "secret" not in str(caught.value) and f"data.{key}" in caught.value.where
    config(tmp_path, MINIMAL, "data.train=ssh://bob@host:22/a:b@c")


@pytest.mark.ci
@pytest.mark.parametrize("path", EXAMPLES, ids=str)
def test_the_configurations_that_are_shipped_are_valid(path: Path) -> None:
    assert load_config(path).data.train


WORDS: dict[str, tuple[str, list[str], list[str]]] = {
    "a misspelt choice": (
        MINIMAL,
        ["sync.algorithm=rnig"],
        ["'rnig'", "'ring', 'rabenseifner'", "'ring'?"],
    ),
    "a choice that is near to none": (
        MINIMAL,
        ["optim.name=7"],
        ["sgd, adam, adamw, lars, lamb"],
    ),
    "a choice or a number": (
        MINIMAL,
        ["sync.strategy=parameter_server", "sync.staleness=unbouned"],
        [" 0 ", "'unbouned'", "'unbounded'?"],
    ),
    "a misspelt strategy": (
        MINIMAL,
        ["sync.strategy=gosip"],
        ["'gosip'", "'gossip'?"],
    ),
    "a number out of its limits": (
        MINIMAL,
        ["optim.momentum=2"],
        [" 2", "least 0", "most 1"],
    ),
    "a number below 0": (
        MINIMAL,
        ["optim.lr=-1"],
        ["-1", "above 0"],
    ),
    "infinity": (MINIMAL, ["optim.lr=inf"], [" inf", "finite"]),
    "not a number": (MINIMAL, ["data.mean=nan"], [" nan", "finite"]),
    "a huge number": (MINIMAL, [f"train.global_batch={10**30}"], ["train.global_batch"]),
    "half a number": (MINIMAL, ["train.epochs=1.5"], ["1.5", "least 1"]),
    "a word for a switch": (
        MINIMAL,
        ["data.verify=maybe"],
        ["'maybe'", "true", "false"],
    ),
    "a number in a list": (
        MINIMAL,
        ["optim.milestones=[1, -2]"],
        ["[1, -2]", "list", "above 0"],
    ),
    "pairs": (
        MINIMAL,
        ["sync.strategy=gossip", "sync.edges=[[1]]"],
        ["[[1]]", "list of 2"],
    ),
    "an option that nothing has": (MINIMAL, ["model.hiden=[3]"], ["'model.hiden'"]),
    "a misspelt section": (MINIMAL, ["optimizer.lr=1"], ["'optim'?"]),
    "a misspelt key": (MINIMAL, ["optim.momentun=1"], ["'optim.momentum'?"]),
    "a key like no other": (MINIMAL, ["optim.xyzzy=1"], ["optim.base_batch, "]),
    "no data": (
        "[train]\nepochs = 1\n",
        [],
        ["[data]", "missing", 'train = "..."'],
    ),
    "no training data": (
        "[data]\ntest = 'x'\n",
        [],
        ["data.train", "missing", 'train = "..."', "--set data.train="],
    ),
    "a list for a section": ("data = [1]\n", [], ["section", "[data]"]),
    "a word for the strategies": (MINIMAL + "sync = 1\n", [], ["data.sync"]),
    "sync that is no section": ("sync = 1\n" + MINIMAL, [], ["section", "[sync]"]),
}


@pytest.mark.parametrize("name", WORDS)
def test_the_words_of_an_error(tmp_path: Path, name: str) -> None:
    text, overrides, words = WORDS[name]
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, text, *overrides)
    said = str(caught.value)
    assert all(word in said for word in words), said
    setting = caught.value.setting
    assert setting and setting in said
    assert not overrides or overrides[-1].startswith(setting)
    assert "$" not in said and "`" not in said and caught.value.remedy
    assert ("--set" in caught.value.where) == bool(overrides) and caught.value.where


def test_types_are_found_out_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`mpidl plan --split` reads a configuration for each of hundreds of ways to divide a model."""
    first = config(tmp_path, MINIMAL)
    monkeypatch.setattr("typing.get_type_hints", None)
    assert config(tmp_path, MINIMAL) == first


def test_the_place_of_an_error_is_where_it_was_written(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, MINIMAL + "[optim]\nlr = 0\n", "train.epochs=3")
    assert caught.value.where.endswith("run.toml")
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, MINIMAL + "[optim]\nlr = 0.1\n", "train.epochs=3", "optim.lr=0")
    assert caught.value.where == "--set optim.lr=0"
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, MINIMAL, "optim={lr=0}")
    assert caught.value.where == "--set optim={lr=0}"
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, MINIMAL, "optim.schedule=step")
    assert caught.value.where == "--set optim.schedule=step"


def notes(tmp_path: Path, text: str, *overrides: str) -> list[str]:
    path = tmp_path / "run.toml"
    path.write_text(text)
    found: list[str] = []
    load_config(path, list(overrides), note=found.append)
    return found


@pytest.mark.ci
def test_settings_without_effect_are_said(tmp_path: Path) -> None:
    assert notes(tmp_path, MINIMAL, "optim.name=adam") == [], (
        "only what was written counts, not the defaults"
    )
    (note,) = notes(tmp_path, MINIMAL, "optim.name=adam", "optim.momentum=0.8")
    assert all(
        name in note for name in ("optim.momentum", "optim.name", "'adam'", "'sgd'", "'lars'")
    )
    found = notes(tmp_path, MINIMAL + "[optim]\nmilestones = [1]\ngamma = 0.5\nscaling = 'sqrt'\n")
    assert [text.split()[0] for text in found] == [
        "optim.scaling",
        "optim.milestones",
        "optim.gamma",
    ]
    assert "optim.base_batch" in found[0]
    step = ("optim.schedule=step", "optim.milestones=[1]", "optim.gamma=0.5")
    assert notes(tmp_path, MINIMAL, *step) == []
    assert (
        len(
            notes(
                tmp_path,
                MINIMAL,
                "sync.strategy=gossip",
                "sync.algorithm=ring",
                "sync.push_sum=true",
                "sync.steps=3",
            )
        )
        == 2
    )


def sections(kind: type[Section] = Config) -> list[type[Section]]:
    """All sections of a configuration, and the options of everything that can be chosen in it."""
    found: list[type[Section]] = [kind]
    if issubclass(kind, Choice):
        found += [
            option for name in kind.REGISTRY for option in sections(kind.REGISTRY.options(name))
        ]
    for inner in kind.keys().values():
        found += sections(inner) if is_section(inner) else []
    return found


@pytest.mark.parametrize("kind", sections(), ids=lambda kind: kind.__qualname__)
@pytest.mark.static
def test_every_setting_is_documented_and_needs_what_there_is(kind: type[Section]) -> None:
    if not issubclass(kind, Selection):  # its keys are names; their options are sections
        assert set(kind.keys()) <= set(documented(kind))
    for key, (other, _) in kind.NEEDS.items():
        assert key in kind.keys() and other in kind.keys()
    assert set(kind.EXCLUSIVE) <= set(kind.keys())


def config_file(tmp_path: Path) -> Path:
    path = tmp_path / "run.toml"
    path.write_text(MINIMAL)
    return path


@pytest.mark.ci
@pytest.mark.parametrize("path", EXAMPLES, ids=str)
def test_the_configurations_that_are_shipped_have_no_idle_settings(path: Path) -> None:
    found: list[str] = []
    load_config(path, note=found.append)
    assert [note for note in found if str(path.parent) not in note] == []  # code next to the file
