"""Follow the application server that runs this process.

`workers` tells when a process begins to serve, and `notices` when and how it stops.
What is peculiar to one server is in the module of its name, which never imports it.
"""
