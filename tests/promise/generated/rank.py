"""One rank of a pool that runs the steps of generated programs, with the mpidl of any release."""

import json
import sys
import traceback
import zipfile
from pathlib import Path

import numpy as np

from tests.jobs.pool import serve


def fit(arguments):
    """Call `mpidl.fit`, and print what the run returns."""
    import mpidl

    options = json.loads(arguments)
    x = options.pop("x")
    run = mpidl.fit(x, options.pop("y", None), output="run", verbose=False, **options)
    result = {"metrics": run.metrics, "settings": run.settings}
    if mpidl.init().is_root:
        print(json.dumps(result))


def save_arrays(path, arrays):
    """Write an .npz file. `numpy.savez` rejects an array with the name "file"."""
    with zipfile.ZipFile(path, "w") as archive:
        for name, array in arrays.items():
            with archive.open(f"{name}.npy", "w") as member:
                np.save(member, array)


def read(folder):
    """Write the samples of each dataset in a folder to NAME.npz, and print the fields."""
    import mpidl

    fields = {}
    for manifest in sorted(Path(folder).rglob("manifest.json")):
        with mpidl.Reader(manifest.parent) as reader:
            arrays = reader.read([(0, len(reader))])
            fields[str(manifest.parent)] = sorted(
                f"{name}: {field.role} {field.dtype}{field.shape} {field.class_names or ''}"
                for name, field in reader.fields.items()
            )
            for name, field in reader.fields.items():
                if field.ragged:
                    arrays[name] = arrays[name].padded(0, field.shape)
        save_arrays(f"read-{manifest.parent.name}.npz", arrays)
    print(json.dumps(fields))


def main(words):
    from mpidl.cli.main import main as run_command
    from mpidl.errors import MpidlError

    if words[0] not in ("fit", "read"):
        return run_command([*words, "--json"])
    try:
        {"fit": fit, "read": read}[words[0]](words[1])
    except MpidlError:
        traceback.print_exc()
        return 1
    return 0


if __name__ == "__main__":
    serve(Path(sys.argv[1]), main)
