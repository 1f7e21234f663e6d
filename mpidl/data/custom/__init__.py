"""Opens a user's map-style dataset, and reads it with seeded random number generators."""
