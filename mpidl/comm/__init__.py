"""MPI initialization, the job context, rank placement and buffer transport.

Concepts and the modules that own them:

* Comparing nodes at start-up: software, variables, inputs, output folder: `nodes/handshake.py`; its
  part without MPI is `nodes/software.py`.
"""
