"""The other keys of a memoized call, which an invalidation must also reach."""
