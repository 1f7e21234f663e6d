"""Pipeline parallelism: stage boundaries, schedules and communication between stages."""
