"""The identity of a memoized function, which decides whose results it may reuse.

`dependencies` follows plain functions and data, `release` stands in for everything
else, `fingerprint` combines the two, and `splits` reports workers that disagree.
docs/internals/memoization.md states the rule.
"""
