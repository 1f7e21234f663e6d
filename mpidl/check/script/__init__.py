"""`mpidl check train.py`: runs a script as several short jobs, and compares their records.

* In the processes of a trial: `guard` confines writes, `recorder` and `variables` record steps, and
  `randomness` gives a restart the generator states of the reference.
* In the command: `mirror` and `jobs` run the trials; `ranks`, `samples`, `restarts`, `clues` and
  `tolerance` compare them; `advice` has the remedies; `session` decides which trials to run.
* `records` defines the data that passes between the two.
"""
