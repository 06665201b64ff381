"""Import this in a server's master, as in `gunicorn.conf.py`, to make workers cheaper.

Each worker then inherits the package, and the key that is derived from the secret in
the master's environment. A worker with another secret derives its own key.

Do so only if every deploy restarts the server. A reload keeps the master's versions of
meshcache and of all that it has imported; see lifecycle/upgrades.py.
"""

from meshcache.lifecycle.default import derive_keys

derive_keys()
