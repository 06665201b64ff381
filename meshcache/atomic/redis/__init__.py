"""Single-key Redis commands. Replies and errors are those of Redis 7.0."""
