"""A page that shows a cluster as it lives: who is there, who owns what, what is read.

    meshcache dashboard --cluster shop

serves it on this machine, and in an ASGI application it can be mounted:

    from meshcache.dashboard.asgi import Dashboard
    app.mount("/cache", Dashboard(token=os.environ["DASHBOARD_TOKEN"]))

It only looks. `history` keeps what was seen, `watch` asks the members, `pages` answers
browsers; the page itself is one file without anything from elsewhere.
"""
