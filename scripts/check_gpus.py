"""Prepare `make train` for GPUs. A failure prints its cause and exits with 1.

`check_gpus.py requirements` prints the packages to install, or nothing if CuPy works.
`check_gpus.py count RANKS` tests the GPUs that RANKS ranks use (0: all), and prints their number.
"""

import sys

from mpidl.backend.select import choose, count_gpus, find_problem
from mpidl.base.extras import list_gpu_requirements
from mpidl.errors import BackendError, MpidlError


def count_working_gpus(ranks: int) -> int:
    """Return the number of GPUs to use; raise BackendError if one of them does not work."""
    if problem := find_problem():
        raise problem
    count = min(count_gpus(), ranks or sys.maxsize)
    for gpu in range(count):
        choice = choose("cupy", gpu)
        if choice.problem:
            raise BackendError(choice.problem, remedy=choice.remedy)
    return count


if __name__ == "__main__":
    try:
        if sys.argv[1] == "count":
            print(count_working_gpus(int(sys.argv[2])))
        elif find_problem():
            print(*list_gpu_requirements(), sep="\n")
    except MpidlError as error:
        sys.exit(f"[gpu] error: {error}")
