"""Authentication, authorization, rate limits and TLS for the server and its clients."""
