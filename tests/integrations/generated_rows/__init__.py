"""Check `depends_on(rows=True)` with generated queries and writes.

    python -m tests.integrations.generated_rows django --database postgresql --hosts 3

After each commit, every hit is compared with the uncached query. Some commits race with
each other and with loads. `--defect` plants a fault, which the run must then find.
`bare` in place of the ORM checks only the rules, without any node.
"""
