"""Custom datasets: opens a user's map-style dataset, and reads it with seeded generators."""
