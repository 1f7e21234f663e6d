"""The lock that keeps a second job out of a run directory.

`mpidl.base.files.lock` implements the lock file with its heartbeat, and `job` takes it for all
ranks. docs/design/checkpoints.md explains the design.
"""
