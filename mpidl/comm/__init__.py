"""MPI initialization, the job context, rank placement and buffer transport."""
