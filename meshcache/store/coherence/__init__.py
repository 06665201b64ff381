"""Copies of other hosts' entries, which no returned write leaves behind.

A *reader* host keeps copies of an *owner's* entries under a *lease* from that owner.

1. The owner registers the reader for the key's hash *bucket* before it grants a copy.
2. A write moves the bucket's readers into a *log* (readers.py), and its writer tells
   those hosts to change the bucket's *stamp* (stamps.py), which ends their copies.
3. Every request for a copy renews the lease, and its reply has the part of the log that
   the reader has not seen. The reader applies that first (copies.py).

So a writer that cannot reach a reader only has to wait until the reader's lease ends:
by then the reader has either stopped using its copies, or has read the log. The same
rule covers writers that die or do not wait. These are volume leases with delayed
invalidations (Yin et al., IEEE TKDE 11(4), 1999).

`native/coherence.h` is the compiled version of the owner's side and of the stamps.
"""
