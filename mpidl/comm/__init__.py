"""MPI start-up, the job context, placement and transport; hangs, faults and lost ranks.

Concepts and the modules that own them:

* Comparing nodes at start-up: their inputs and output folder in `nodes/handshake.py`; their
  software and variables, as `nodes/software.py` describes them, in `context.py`.
"""
