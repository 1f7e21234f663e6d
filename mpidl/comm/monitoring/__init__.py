"""Per-process records of collectives and phases, for the watchdog, flight recorder and traces."""
