"""Django's tests of a cache backend, on ours; a module of its own test suite."""

from cache.tests import BaseCacheTests, caches_setting_for_tests
from django.core.cache import cache
from django.test import TestCase, override_settings


# As for Django's own Redis and memcached, nothing is culled by a count of entries.
@override_settings(
    CACHES=caches_setting_for_tests(
        BACKEND="meshcache.integrations.django.MeshCache",
        exclude={"cull", "zero_cull"},
    )
)
class MeshCacheTests(BaseCacheTests, TestCase):
    """What every backend must do."""

    def _perform_invalid_key_test(self, key, expected_warning, key_func=None):
        """Keys that Memcached would reject work here, as in django-redis."""
        cache.set(key, 1)
        assert 1 == cache.get(key)
