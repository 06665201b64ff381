"""The node's own threads and pollers under monkey-patching."""

import select
import sys
import types

import pytest

from meshcache import ConfigError
from meshcache.threads import new_poller


def test_the_error_under_eventlet_says_that_it_is_not_supported(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "eventlet", types.ModuleType("eventlet"))
        patch.delitem(sys.modules, "gevent.monkey", raising=False)
        for name in ("poll", "epoll"):  # As `eventlet.monkey_patch()` does.
            patch.delattr(select, name, raising=False)

        with pytest.raises(ConfigError, match="does not run under eventlet"):
            new_poller()
