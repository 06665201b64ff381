"""Single-key Memcached commands. Replies and errors are those of memcached 1.6."""
