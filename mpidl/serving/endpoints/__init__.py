"""The server's front ends: REST, gRPC and a file channel."""
