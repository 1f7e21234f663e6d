"""An inference server: the Open Inference Protocol over gRPC and REST, with MPI worker ranks.

Concepts and the modules that own them:

* The states of serving workers; their health checks: `workers/dispatch.py`; `workers/health.py`.
"""
