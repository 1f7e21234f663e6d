"""The settings that a release has accepted, with a value of each type and each listed word.

An option is tried with every implementation of its section, since the others accept and ignore it.
To record the last release, run this file in an empty directory, with the release's source tree as
PYTHONPATH:

    python -P settings.py RELEASE
"""

import json
import lzma
import re
import sys
from importlib import import_module
from pathlib import Path

HERE = Path(__file__).parent
FILES = {  # the loader of each file, and the settings that it requires
    "run.toml": ("mpidl.config", "load_config", {"data.train": "x"}),
    "models.toml": ("mpidl.serving.settings", "load_settings", {"models.NAME.path": "x"}),
    "cluster.toml": ("mpidl.cluster.profile", "load_profile", {}),
}
VALUES = {
    "bool": [True, False],
    "int": [0, 1, 2, 1024],
    "float": [0.5, 1, 2.5],
    "str": ["x"],
    "Path": ["x"],
    "dict": [{}],
    "section": [{}],
}
# A placeholder names no model. 0.1.0 noticed that only when it built the model.
INVALID = ("model.name", "x"), ("model.weights", "x")


def list_values(facts):
    values = [value for name, known in VALUES.items() if name in facts["kind"] for value in known]
    values += [int(word) if word.isdecimal() else word for word in facts.get("words", ())]
    for _ in range(facts["kind"].count("tuple")):
        values += [[value] * length for value in values for length in (1, 2)]
    return values if facts.get("default") is None else [facts["default"], *values]


def list_cases():
    """Yield lines with the name of a file and its settings, separated by tabs."""
    lines = (HERE.parent / "interface/lists/interface.txt").read_text().splitlines()
    rows = (line.split("\t") for line in lines if line.startswith("toml "))
    known = {name.removeprefix("toml "): json.loads(facts) for name, facts in rows}
    words = {name.split()[1]: facts.get("words", ()) for name, facts in known.items()}
    for name, facts in known.items():
        file, *path = name.partition(" [")[0].split()
        key = ".".join(path)
        chosen = dict(re.findall(r"\[(\S+)=(\S+)\]", name))
        selectors = [*chosen, "sync.strategy"] if key.startswith("sync.") else chosen
        variants = [{selector: word} for selector in selectors for word in words[selector]]
        for variant in [{}, *variants]:
            for value in list_values(facts):
                if (key, value) in INVALID:
                    continue
                settings = FILES[file][2] | chosen | variant | {key: value}
                yield "\t".join([file, *(f"{k}={json.dumps(v)}" for k, v in settings.items())])


def find_error(case):
    """Load a case from a file in the working directory, and return the error or None."""
    file, *lines = case.split("\t")
    module, function, _ = FILES[file]
    load = getattr(import_module(module), function)
    path = Path(file)
    path.write_text("\n".join(lines))
    try:
        load(path)
    except Exception as error:
        return error
    finally:
        path.unlink()
    return None


def read_accepted(release):
    data = (HERE / f"releases/{release}-settings.xz").read_bytes()
    return lzma.decompress(data).decode().splitlines()


if __name__ == "__main__":
    cases = sorted(set(list_cases()))
    accepted = [case for case in cases if find_error(case) is None]
    data = lzma.compress("\n".join(accepted).encode())
    (HERE / f"releases/{sys.argv[1]}-settings.xz").write_bytes(data)
    print(f"{import_module('mpidl').__file__} accepts {len(accepted)} of {len(cases)} cases")
