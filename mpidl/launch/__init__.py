"""`mpidl launch`: runs and restarts an unchanged script as torchrun would, and observes it.

* `supervisor` starts and restarts the ranks; `rank` prepares a `process` and runs the script in it.
* `meeting`: the ranks learn each other's hosts through files, so that MPI remains the script's.
* `observer` writes the run directory, from the events of `steps`, and reports `stalls`.
* `checkpoints` follows the script's checkpoint files; `ending` reports a failure once.
* `identity` records which command has written a run's checkpoints.

This package runs inside the script's process. It must not import NumPy, PyTorch, h5py or MPI, whose
thread counts and libraries depend on what the script does before it imports them.

Concepts and the modules that own them:

* Running and observing a user's script; its step count: `mpidl/launch`; `steps.py`.
* Verifying restarts; fast checksums of tensors: `verify`; `mpidl/base/accelerator/checksums.py`.
* The identity of a script's run: `identity.py`; `files/runs.py`.
* The files that a script writes and loads: `files`.
"""

from mpidl.launch.observer import log_metrics, note_checkpoint, note_resume, note_stop, observe

__all__ = ["log_metrics", "note_checkpoint", "note_resume", "note_stop", "observe"]
