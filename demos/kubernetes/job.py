"""Invalidate all prices, as a job would after an import. Fails if not confirmed."""

import meshcache

if __name__ == "__main__":
    meshcache.start().wait_ready(peers=1)
    meshcache.Cache("prices", ttl=3600).clear()
