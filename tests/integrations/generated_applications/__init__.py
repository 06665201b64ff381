"""Generated applications, which must give right answers without needless loads.

    python -m tests.integrations.generated_applications django --seeds 0-99
    python -m tests.integrations.generated_applications django scopes async+tenants
    python -m tests.integrations.generated_applications sqlalchemy all --hosts 3

A seed and some parts give an application (`plans`) and a history (`histories`). Each
read also runs in the same application without decorators, on the same connection, and
must give the same answer. Each load must have one of the excuses in `ledger`.

The package `given` does the same for functions that get their data without a query.
"""
