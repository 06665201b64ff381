"""Servers for Redis and Memcached clients.

A gateway is a listener with its own thread and event loop, and serves the keys of the
whole cluster. Nodes find gateways through entry points, so lower layers do not import
this package. The commands that act on a single key are in `meshcache.atomic`.

    server      the thread and its listeners
    port        one process per host holds the port, and another takes it over
    connection  in-order execution, flow control and TLS for one client
    parsing     the base of the protocol parsers
    keyspace    reads and writes of one cache, by byte-string keys
    redis/      RESP2 and RESP3
    memcached/  the text and meta protocols

A gateway runs in the application's process, so it refuses what would exhaust its memory
or time. The client gets an error and keeps its connection:

- An argument can have twice `max_value_bytes`, or at least 1 MiB, and a pattern 16 KiB.
- A command, a transaction or the values of one reply can have 64 MiB, or twice
  `max_value_bytes` if that is more. Beyond that, a transaction's later reads return
  errors, and its writes still run. A pipeline of single commands may read any amount.
- The connection is closed for a Memcached `get` line over 16 MiB, an argument over
  512 MiB, or a subscriber that is 64 MiB behind.

A request that was received is executed, even if its client has disconnected. If a key's
owner is silent for `outage_timeout`, a read is a miss and a write is an error.
`PUBLISH` slows the publisher to the pace of the other nodes, but waits only 4 s for a
silent one. These are the differences from the real servers:

1. `MULTI` on several keys is a batch of atomic commands, because clients wrap their
   pipelines in it. Others can see part of a batch, `MSET`, `MSETNX` or `DEL`.
2. `EXEC` returns an error and runs nothing if a watched transaction writes and involves
   a second key. A watch on a missing key can abort although the key has not changed.
3. A value, or a transaction on another host's key, is limited by `max_value_bytes`, and
   a published message by twice that. A key over `max_key_bytes` works, but is listed
   under a shortened name.
4. `PUBLISH` and `PUBSUB` count only the subscribers of the same gateway. `CLIENT
   TRACKING` needs RESP3, has only the default mode, and invalidates the keys of other
   hosts 0.1 s after each read.
5. Scans ignore `COUNT`. Expiry times on another host are accurate to one round trip.
   Floats are added in decimal, so the last digits can differ.
6. `INFO`, `CONFIG GET`, `CLIENT`, `COMMAND`, `OBJECT` and `stats` return a subset, as
   plain strings in RESP3 too. Some errors are worded differently.
7. A CAS token also changes with the TTL, and when `mg` returns `W`. Tokens and `SCAN`
   cursors are below 2^53.
8. A counter that gets shorter is not padded with spaces, and `ma` applies `T` and `c`
   correctly to one that gets longer. `mg` ignores the flags `h` and `l`.
9. The data of a malformed storage command is discarded, not run as a command.
   `flush_all` with a delay is refused, and so is the binary protocol.

Memcached clients authenticate as with `memcached -Y`: the data of their first `set` is
`user password`. A node leaves Redis Cluster's slot map as soon as it is suspected, and
each client then gets one `MOVED` reply. node-redis holds back its commands for a failed
node until that returns, or another one reports the change.
"""
