"""Narrows what a result depends on from whole tables to rows, for `rows=True`."""
