"""Verifies that a restarted script continues from the state that its checkpoint was written in.

* `fingerprints` digests optimizers and their parameters; `history` holds and compares the digests.
* `verifier` takes them around each checkpoint, and at the first step after a restart.
* `script` notices the checkpoints of a script's own code. `State` and the callbacks report theirs.

`mpidl.report.verification` stores the result for `mpidl jobs`, `why` and `report`.
"""
