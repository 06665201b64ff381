"""The single-key commands of Redis and Memcached, as pure functions.

A gateway sends them to the key's owner, which need not run a gateway itself. The owner
applies them to the entry and stores the result with one conditional write.

    record      the decoded entry that commands read and modify
    program     a list of commands for one key, and its wire format
    redis/      strings, expiry, hashes, sets and scripts
    memcached/  the text and meta commands
"""
