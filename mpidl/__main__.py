"""Entry point for `python -m mpidl`, which is equivalent to the `mpidl` command."""

import sys

from mpidl.cli.main import main

sys.exit(main())
