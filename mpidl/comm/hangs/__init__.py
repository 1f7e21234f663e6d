"""Explains long waits for the watchdog: where each rank is, and whether the ranks are deadlocked.

`stacks` reads the threads of this process, and `waits` describes what they wait for. `inquiry`
collects these descriptions from all ranks, and `deadlocks` evaluates them. `link` carries the
messages, with which `warnings` also prints a warning once for all ranks.
"""
