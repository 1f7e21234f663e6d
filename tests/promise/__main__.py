"""Run every check of the stored files, settings and programs: `make test-promise`.

python -m tests.promise [WORD...] selects the tests whose names have one of these words.
"""

import subprocess
import sys
from pathlib import Path

if __name__ == "__main__":
    options = ["-q", str(Path(__file__).parent), "-k", " or ".join(sys.argv[1:])]
    sys.exit(subprocess.call([sys.executable, "-m", "pytest", *options]))
