"""The time of a global batch under each strategy and under DDP, if one rank is four times slower.

mpirun -n 4 python scripts/bench/strategies/straggler.py
"""

from convergence import ASYNCHRONOUS, SHARES, time_step

import mpidl
from mpidl.report.table import markdown_table

PEER = "PyTorch DDP"
NAMES = (PEER, "allreduce", SHARES, "gossip", *ASYNCHRONOUS)
ROUNDS = 2


def main() -> None:
    rounds = [{name: time_step(name, "straggler") for name in NAMES} for _ in range(ROUNDS)]
    rows = []
    for name in NAMES:
        times = [1000 * seconds[name] for seconds in rounds]
        speedups = [seconds[PEER] / seconds[name] for seconds in rounds]
        rows.append(
            {
                "method": name,
                "ms": f"{min(times):.0f} to {max(times):.0f}",
                "speedup": f"{min(speedups):.2f} to {max(speedups):.2f}",
            }
        )
    if mpidl.init().is_root:
        print(markdown_table(rows))


if __name__ == "__main__":
    main()
