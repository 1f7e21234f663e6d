"""The process of a rank: its tie to the launcher (`lifeline`), its `logs` and its `signals`."""
