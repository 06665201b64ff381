"""The Redis gateway: RESP2 and RESP3.

server      the entry point for `start(redis=...)`
gateway     the state that all clients share
parser      bytes to requests
session     one client's state, and dispatch
commands    the command table, filled by admin, cluster, keys, pubsub, scripts and
            transactions
channels    subscriptions and delivery; publisher sends messages to other members
tracking    invalidation of client-side caches
topology    the members that Redis Cluster clients see; slots divides keys among them
"""
