"""The host store and the near cache: storage, eviction and invalidation."""
