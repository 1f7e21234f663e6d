"""Storage for snapshots: checkpoint files, node memory, and partner ranks.

Each store can `save` and `load` snapshots. Partner copies survive the failure of some ranks, node
memory survives a crash of the job, and files survive both.
"""
