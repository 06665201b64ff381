"""The Memcached gateway: the text and meta protocols.

parser      bytes to requests
session     one client: authentication, dispatch and `noreply`
commands    the command handlers
server      the entry point for `start(memcached=...)`
"""
