"""Servers for Redis and Memcached clients.

A gateway is a listener with its own thread and event loop, and serves the keys of the
whole cluster. Nodes find gateways through entry points, so lower layers do not import
this package. The commands that act on a single key are in `meshcache.atomic`.

    server      the thread and its listeners
    port        one process per host holds the port, and another takes it over
    connection  in-order execution and flow control for one client
    tls         encryption of a client's connection
    parsing     the base of the protocol parsers
    keyspace    reads and writes of one cache, by byte-string keys
    redis/      RESP2 and RESP3
    memcached/  the text and meta protocols
"""
