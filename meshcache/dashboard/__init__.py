"""A read-only web page with a cluster's caches, members and traffic.

    meshcache dashboard --cluster shop

serves it on this machine. An ASGI application can also mount it:

    from meshcache.dashboard.asgi import Dashboard
    app.mount("/cache", Dashboard(token=os.environ["DASHBOARD_TOKEN"]))

`pages` polls the members and answers browsers, and `history` keeps the results.
The page is a single file that loads no other resources.
"""
