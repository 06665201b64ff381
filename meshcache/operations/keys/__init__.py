"""What the reads and writes of a `Cache` mean for `depends_on` and for transactions."""
