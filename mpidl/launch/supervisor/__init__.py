"""The supervisor, which starts the ranks of a job and restarts them until the job has finished.

* `rule` decides what follows an attempt, and `loop` applies it.
* `local` runs attempts on this machine, and `nodes` coordinates one such launcher per node. The
  attempts of a submitted job are in `mpidl.cluster.allocation`.
* `notes` has the files through which the ranks of a submitted job report to their supervisor.
"""
