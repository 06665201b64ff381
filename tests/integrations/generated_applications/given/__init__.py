"""Generated functions under `depends_on` that get their data without a query.

    python -m tests.integrations.generated_applications.given django --seeds 0-99

A function reads in one to three `ways`, each from what its view has prepared or from a
cache. It may be async, a batch, or within a fragment or a page. Each read must give the
uncached answer, and may load only if something that it has read was written since.
"""
