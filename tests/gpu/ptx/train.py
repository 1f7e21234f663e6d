"""Train on the interpreter and on the CPU: `python -m tests.gpu.ptx.train FOLDER CONFIG...`.

Each run is written to FOLDER/NAME-cupy and FOLDER/NAME-numpy. It also works under mpirun.
"""

import os
import sys
from pathlib import Path

from mpidl.cli.main import main
from tests.gpu.ptx.install import install

if __name__ == "__main__":
    os.environ["MPIDL_GPU_TRIALS"] = "off"  # its subprocess would not have the interpreter
    install()
    import cupy

    if os.environ.get("OMPI_COMM_WORLD_SIZE", "1") == "1":
        cupy.cuda.set_allocator(None)  # so that a stale address in a graph is a fault
    folder, *configs = map(Path, sys.argv[1:])
    for config in configs:
        for backend in ("numpy", "cupy"):
            output = f"train.output={folder / config.stem}-{backend}"
            if status := main(
                ["train", str(config), "--set", output, "--set", f"backend.name={backend}"]
            ):
                sys.exit(status)
