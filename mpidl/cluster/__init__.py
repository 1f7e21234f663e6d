"""Batch jobs on SLURM and other schedulers, and `mpidl doctor`'s checks of a machine.

Concepts and the modules that own them:

* A job's setup and image; checking its ranks; warning them: `shell.py`;
  `mpidl/launch/supervisor/request.py`; `mpidl/launch/process/warning.py`.
* Choosing a launcher; forwarding the environment: `launcher.sh`.
"""
