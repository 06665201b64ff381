"""Programs that have meshcache but no `depends_on`, and must pay nothing for it.

    python -m tests.integrations.bystanders [PROGRAM...]

Another host has all their entries. Each makes its cache calls, and then runs its
queries: beside that host, while it stands still, and after it has returned. The
queries must cause no wait, broadcast or warning, and cost no hit.
"""
