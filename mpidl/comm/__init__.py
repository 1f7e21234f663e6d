"""MPI start-up, the job context, placement and transport; hangs, faults and lost ranks.

Concepts and the modules that own them:

* Comparing nodes at start-up: software, variables, inputs, output folder: `nodes/handshake.py`; its
  part without MPI is `nodes/software.py`.
"""
